//! Tells `mokv doctor` about clients that cannot connect with TLS, or soon will not.

use std::io;

use mokv_base::environment::runtime::WallClock;
use mokv_base::types::units::timestamp;
use mokv_node::account::Culprit;
use mokv_proto::phrases::{CLIENT_CERTIFICATE, TLS_HANDSHAKE};
use mokv_tls::{Certificate, ServerTls};
use tokio_rustls::rustls::Error;

use super::open_connections::ConnectionInfo;

/// A client's certificate is reported from this many seconds before it expires.
const WARNING_SECONDS: u64 = 14 * 86_400;

/// Interval in seconds at which an open connection repeats its report, because reports expire after an hour.
const REPEAT_SECONDS: u64 = 600;

/// Reports a handshake that failed for a reason of TLS. A client that merely disconnects is not reported.
pub(super) fn report_failed_handshake(server: &ServerTls, info: &ConnectionInfo, error: &io::Error) {
    let what = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Error::AlertReceived(alert)) => {
            server.note_rejected();
            format!(
                "rejected the node's certificate ({alert:?}): check the client's CA, and the names in the certificate"
            )
        }
        Some(error) => format!("failed the handshake: {error}"),
        None => return,
    };
    info.report(&Culprit { user: None, call: TLS_HANDSHAKE }, &what);
}

/// Watches the expiry of a connected client's certificate.
pub(super) struct Expiring {
    certificate: Certificate,
    info: ConnectionInfo,
    /// The Unix time in seconds at which the next report is due.
    due: u64,
}

impl Expiring {
    /// Returns `None` for a short-lived certificate, which a program renews.
    pub(super) fn of(certificate: Certificate, info: &ConnectionInfo) -> Option<Self> {
        let due = certificate.not_after.saturating_sub(WARNING_SECONDS);
        (due > certificate.not_before + WARNING_SECONDS).then(|| Self { certificate, info: info.clone(), due })
    }

    pub(super) fn report_if_due(&mut self) {
        let (now, certificate) = (WallClock::System.now().as_secs(), &self.certificate);
        if (self.due..certificate.not_after).contains(&now) {
            self.due = now + REPEAT_SECONDS;
            let what = format!("uses {certificate}, which expires at {}", timestamp(certificate.not_after * 1000));
            self.info.report(&Culprit { user: certificate.user().map(Into::into), call: CLIENT_CERTIFICATE }, &what);
        }
    }
}
