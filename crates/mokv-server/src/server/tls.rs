//! Loads the server's TLS certificates at startup and reloads them when the files change.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mokv_tls::{ClientTls, Connector, Contents, Fallback, Files, ServerTls, TlsError};
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::pki_types::UnixTime;

use super::RunError;
use super::config::TlsConfig;
use crate::environment::runtime::{Tasks, WallClock};
use crate::rpc::Tls;
use crate::rpc::peer::GrpcNetwork;

/// Interval for checking the certificate files for changes.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// Interval at which unresolved certificate problems are logged again.
const TELL_AGAIN: Duration = Duration::from_secs(3600);

/// Loads the certificates and spawns a task that reloads them periodically.
pub(super) async fn start(tasks: &Tasks, config: &TlsConfig) -> Result<Tls, RunError> {
    let contents = read(tasks, &config.files).await.map_err(|error| RunError::Tls(error.to_string()))?;
    let server = ServerTls::new(contents, config.options.clone()).map_err(|error| RunError::Tls(error.to_string()))?;
    let tls = Tls::new(Arc::new(server), config.takes_plain);
    tasks.spawn(keep_current(tasks.clone(), tls.clone(), config.files.clone()));
    Ok(tls)
}

/// Creates the gRPC transport for calls to other nodes, using TLS if it is configured.
pub(super) fn network(tls: Option<&Tls>) -> GrpcNetwork {
    let Some(tls) = tls else { return GrpcNetwork::default() };
    let fallback = if tls.takes_plain() { Fallback::Plain } else { Fallback::None };
    let connector = Connector::new(Arc::new(ClientTls::of_node(tls.server())), fallback);
    GrpcNetwork::new(move |endpoint| connector.connect(endpoint))
}

/// Validates the TLS files as a node would at startup, and returns any warnings. Performs blocking I/O.
///
/// # Errors
///
/// Returns an error if the files would prevent a node from starting.
pub fn check(config: &TlsConfig) -> Result<Vec<String>, TlsError> {
    let server = ServerTls::new(config.files.read()?, config.options.clone())?;
    let now = WallClock::System.now();
    let warnings = [server.refusal(UnixTime::since_unix_epoch(now)), server.certificate().warning(now.as_secs())];
    Ok(warnings.into_iter().flatten().chain(server.expired_lists(UnixTime::since_unix_epoch(now))).collect())
}

async fn read(tasks: &Tasks, files: &Files) -> io::Result<Contents> {
    let files = files.clone();
    tasks.run_disk("certificates", async move { files.read().map_err(io::Error::other) }).await
}

/// Re-reads the TLS files on a disk thread. See [`Files::read_again`].
async fn read_again(tasks: &Tasks, files: &Files, in_use: Contents) -> io::Result<(Contents, Option<TlsError>)> {
    let files = files.clone();
    tasks.run_disk("certificates", async move { files.read_again(&in_use).map_err(io::Error::other) }).await
}

/// Tracks which certificate problems have already been logged, to avoid repeating them on every check.
#[derive(Default)]
struct LoggedProblems {
    errors: Vec<String>,
    warnings: Vec<String>,
    at: Option<Instant>,
}

impl LoggedProblems {
    /// Logs new problems immediately and repeats unresolved ones once an hour.
    fn tell(&mut self, errors: &[String], warnings: &[String]) {
        let is_due = self.at.is_none_or(|at| at.elapsed() >= TELL_AGAIN);
        // Ignore digits when comparing messages, so that a message like "expired 20 seconds ago" is not treated as new
        // on every check.
        let without_numbers = |text: &String| text.replace(|c: char| c.is_ascii_digit(), "");
        let news = |now: &[String], before: &[String]| -> Vec<String> {
            let before: Vec<String> = before.iter().map(without_numbers).collect();
            now.iter().filter(|text| is_due || !before.contains(&without_numbers(text))).cloned().collect()
        };
        news(errors, &self.errors).iter().for_each(|error| tracing::error!("{error}"));
        news(warnings, &self.warnings).iter().for_each(|warning| tracing::warn!("{warning}"));
        let at = if is_due { Some(Instant::now()) } else { self.at };
        *self = Self { errors: errors.to_vec(), warnings: warnings.to_vec(), at };
    }
}

async fn keep_current(tasks: Tasks, tls: Tls, files: Files) {
    let (began, mut told) = (Instant::now(), LoggedProblems::default());
    loop {
        let (server, now) = (tls.server(), WallClock::System.now());
        let mut errors = Vec::new();
        let in_use = server.contents();
        let had_node_ca = in_use.node_authorities.is_some();
        let reloaded = read_again(&tasks, &files, in_use).await.and_then(|(contents, problem)| {
            errors.extend(problem.map(|problem| problem.to_string()));
            server.reload(contents, began.elapsed(), UnixTime::since_unix_epoch(now)).map_err(io::Error::other)
        });
        let certificate = server.certificate();
        match reloaded {
            Ok(true) => {
                tracing::info!(%certificate, "new certificates are in use");
                if had_node_ca && server.contents().node_authorities.is_none() {
                    tracing::warn!(
                        "node-ca.crt was removed; the CAs in ca.crt are now trusted to issue node certificates"
                    );
                }
            }
            Ok(false) => {}
            Err(error) => {
                errors.push(format!("failed to load the new certificates, so the old ones stay in use: {error}"));
            }
        }
        errors.extend(server.refusal(UnixTime::since_unix_epoch(now)));
        let expired = server.expired_lists(UnixTime::since_unix_epoch(now));
        let warnings: Vec<String> = certificate.warning(now.as_secs()).into_iter().chain(expired.clone()).collect();
        told.tell(&errors, &warnings);
        errors.extend(expired);
        server.note_problems(errors);
        sleep(LOOK_AGAIN).await;
    }
}
