//! Rotates certificates and CAs without downtime.
//!
//! Nodes receive new files at different times. A node therefore trusts a new CA immediately, but waits before
//! presenting a certificate issued by it. A removed CA stays trusted for a while only if this node's certificate came from
//! it, because the other nodes' certificates then do too. Any other removal takes effect at once.

use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::files::Contents;
use crate::revocation::has_signed;

/// Delay before presenting a certificate from a new CA, so that all other nodes have time to receive the CA.
const PRESENTED_AFTER: Duration = Duration::from_secs(300);

/// Time for which a removed CA stays trusted, so that all other nodes can switch to new certificates.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// CAs that were removed from the files but are still trusted, each with its time of removal.
#[derive(Debug, Default)]
struct Former(Vec<(CertificateDer<'static>, Duration)>);

impl Former {
    fn take(
        &mut self,
        before: &[CertificateDer<'static>],
        newest: &[CertificateDer<'static>],
        presented: &Contents,
        now: Duration,
    ) {
        let dropped = before.iter().filter(|authority| !newest.contains(authority) && has_issued(authority, presented));
        self.0.extend(dropped.map(|authority| (authority.clone(), now)));
        self.0.retain(|(authority, _)| !newest.contains(authority));
    }

    /// Drops the removed CAs whose grace period has ended. Returns true if any were dropped.
    fn forget(&mut self, now: Duration) -> bool {
        let before = self.0.len();
        self.0.retain(|(_, since)| now.saturating_sub(*since) < FORGOTTEN_AFTER);
        self.0.len() < before
    }

    fn with(&self, newest: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
        newest.iter().cloned().chain(self.0.iter().map(|(authority, _)| authority.clone())).collect()
    }
}

/// Returns whether `authority` is in the chain of `contents`, or has signed a part of it.
fn has_issued(authority: &CertificateDer<'_>, contents: &Contents) -> bool {
    contents.own.iter().flat_map(|(chain, _)| chain).any(|own| own == authority || has_signed(authority, own))
}

/// Tracks which CAs to trust and which certificate to present as the TLS files change. All times are relative to
/// startup.
#[derive(Debug)]
pub(crate) struct Rotation {
    /// The certificate that this node currently presents to peers, and the other TLS files loaded with it.
    presented: Arc<Contents>,
    /// The latest version of the TLS files and the time it was loaded.
    newest: (Arc<Contents>, Duration),
    /// Recently removed CAs that are still trusted for user certificates.
    former_of_users: Former,
    /// Recently removed CAs that are still trusted for node certificates.
    ///
    /// Nodes have their own list, so that a user CA cannot be used to impersonate a node.
    former_of_nodes: Former,
}

impl Rotation {
    pub(crate) fn new(contents: Contents) -> Self {
        let contents = Arc::new(contents);
        let (former_of_users, former_of_nodes) = Default::default();
        Self { presented: contents.clone(), newest: (contents, Duration::ZERO), former_of_users, former_of_nodes }
    }

    /// Returns true if `contents` matches the most recently loaded files.
    pub(crate) fn knows(&self, contents: &Contents) -> bool {
        *self.newest.0 == *contents
    }

    /// Records newly loaded TLS files.
    ///
    /// Set `is_known` if the new certificate comes from a CA that was already trusted. The node then starts using the
    /// certificate immediately instead of after a delay.
    pub(crate) fn take(&mut self, contents: Contents, is_known: bool, now: Duration) {
        let (before, contents) = (self.newest.0.clone(), Arc::new(contents));
        self.former_of_users.take(&before.authorities, &contents.authorities, &self.presented, now);
        self.former_of_nodes.take(before.authorities_of_nodes(), contents.authorities_of_nodes(), &self.presented, now);
        if is_known {
            self.presented = contents.clone();
        }
        self.newest = (contents, now);
    }

    /// Drops old CAs and switches to the new certificate once their delays have elapsed. Switches immediately if the
    /// current certificate is expired or refused. Returns true if anything changed.
    pub(crate) fn advance(&mut self, is_useless: bool, now: Duration) -> bool {
        let forgets = [self.former_of_users.forget(now), self.former_of_nodes.forget(now)].contains(&true);
        let is_due = is_useless || now.saturating_sub(self.newest.1) >= PRESENTED_AFTER;
        let presents_other = is_due && !Arc::ptr_eq(&self.presented, &self.newest.0);
        if presents_other {
            self.presented = self.newest.0.clone();
        }
        presents_other || forgets
    }

    /// Returns whether the newest certificate is not presented yet.
    pub(crate) fn is_waiting(&self) -> bool {
        self.presented.own != self.newest.0.own
    }

    /// Returns whether the CA of the presented certificate has been removed from the files.
    pub(crate) fn has_dropped_own_authority(&self) -> bool {
        self.former_of_nodes.0.iter().any(|(authority, _)| has_issued(authority, &self.presented))
    }

    pub(crate) fn presented(&self) -> &Contents {
        &self.presented
    }

    pub(crate) fn newest(&self) -> &Contents {
        &self.newest.0
    }

    /// Returns the CAs trusted to issue user certificates, including recently removed ones.
    pub(crate) fn trusted_users(&self) -> Vec<CertificateDer<'static>> {
        self.former_of_users.with(&self.newest.0.authorities)
    }

    /// Returns the CAs trusted to issue node certificates, including recently removed ones.
    pub(crate) fn trusted_nodes(&self) -> Vec<CertificateDer<'static>> {
        self.former_of_nodes.with(self.newest.0.authorities_of_nodes())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use tokio_rustls::rustls::pki_types::PrivateKeyDer;
    use tokio_rustls::rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::create::Created;

    static AUTHORITIES: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(|| {
        let created = (0..5).map(|number| Created::authority(&format!("CA {number}"), 1 << 30).expect("a CA"));
        created.map(|created| CertificateDer::from_pem_slice(created.cert.as_bytes()).expect("PEM")).collect()
    });

    /// Returns files that trust the numbered CAs. The node's certificate comes from the first one.
    fn files(numbers: &[usize]) -> Contents {
        let authorities: Vec<_> = numbers.iter().map(|number| AUTHORITIES[*number].clone()).collect();
        let own = Some((authorities[..1].to_vec(), PrivateKeyDer::Pkcs8(Vec::new().into())));
        Contents { own, authorities, node_authorities: None, revoked: Vec::new() }
    }

    fn numbers(authorities: &[CertificateDer<'_>]) -> Vec<usize> {
        authorities.iter().filter_map(|der| AUTHORITIES.iter().position(|known| known == der)).collect()
    }

    fn trusted(rotation: &Rotation) -> Vec<usize> {
        numbers(&rotation.trusted_users())
    }

    #[test]
    fn a_removed_ca_that_has_not_signed_the_own_certificate_is_refused_at_once() {
        let mut rotation = Rotation::new(files(&[1, 2]));
        rotation.take(files(&[1]), true, Duration::ZERO);
        assert_eq!((trusted(&rotation), numbers(&rotation.trusted_nodes())), (vec![1], vec![1]));
        assert!(!rotation.has_dropped_own_authority());
        rotation.take(files(&[2]), false, Duration::ZERO);
        assert!(rotation.has_dropped_own_authority() && rotation.is_waiting());
    }

    #[test]
    fn new_ca_is_trusted_before_its_certificate_is_presented() {
        let minute = Duration::from_secs(60);
        let mut rotation = Rotation::new(files(&[1]));
        assert!(rotation.knows(&files(&[1])) && !rotation.knows(&files(&[2])));
        rotation.take(files(&[2]), false, minute);
        assert_eq!((trusted(&rotation), rotation.presented()), (vec![2, 1], &files(&[1])));
        assert!(!rotation.advance(false, 5 * minute) && rotation.advance(false, 6 * minute));
        assert_eq!((trusted(&rotation), rotation.presented()), (vec![2, 1], &files(&[2])));
        assert!(!rotation.advance(false, 60 * minute) && rotation.advance(false, 61 * minute));
        assert_eq!(trusted(&rotation), [2]);
    }

    #[test]
    fn removed_user_ca_is_not_trusted_for_nodes() {
        let of = |users, nodes| Contents { node_authorities: files(&[nodes]).authorities.into(), ..files(&[users]) };
        let mut rotation = Rotation::new(of(1, 2));
        rotation.take(of(3, 4), false, Duration::ZERO);
        assert_eq!((trusted(&rotation), numbers(&rotation.trusted_nodes())), (vec![3, 1], vec![4]));
    }

    #[test]
    fn switches_immediately_if_expired_or_ca_is_trusted() {
        let mut rotation = Rotation::new(files(&[1]));
        rotation.take(files(&[2]), false, Duration::ZERO);
        assert!(rotation.advance(true, Duration::ZERO));
        assert_eq!(rotation.presented(), &files(&[2]));
        rotation.take(files(&[2, 3]), true, Duration::ZERO);
        assert_eq!(rotation.presented(), &files(&[2, 3]));
        rotation.take(files(&[1, 2]), true, Duration::ZERO);
        assert_eq!(trusted(&rotation), [1, 2], "one that comes back is no former one");
    }
}
