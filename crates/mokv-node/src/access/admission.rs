//! Decides who a client is, and whether it may make a call at all. Permissions on keys are checked when the call runs.
//!
//! A client's rights come from its [`ClientTransport`] and from its own credential. Without TLS, clients cannot be identified, and
//! all calls are open to them unless permissions are on.

use std::sync::Arc;

use mokv_base::types::error::RequestError;
use mokv_proto::internal::access_rules::Mode;
use mokv_store::access::{LoginId, Needs, Principal};
use mokv_tls::Identity;
use tokio::time::Instant;

use crate::Node;
use crate::error::{CallError, Missing};
use crate::options::ClientCert;

const PLAIN_REFUSED: &str = "this node accepts only TLS connections: set --tls-dir or --cluster-key-file, or run the node with tls-mode prefer while clients migrate";
const ONLY_FOR_NODES: &str = "this TLS server name is only for calls between nodes: connect with the node's host name";
const ONLY_FOR_CLIENTS: &str = "this is a client URL: calls between nodes go to the peer URL";

const PASSWORD_NEEDS_TLS: &str = "logging in with a password requires a TLS connection, or the setting plain-clients";

/// The kind of a client's connection, classified according to this node's TLS settings.
#[derive(Debug, Clone, Copy)]
pub enum ClientTransport<'a> {
    /// A plaintext connection to a node that does not require TLS. The node cannot tell clients from other nodes.
    Unprotected,
    /// A plaintext connection allowed by the `plain-clients` setting. The client may log in, but can never act as a
    /// node.
    PlainClient,
    /// Without TLS, although the node requires it.
    PlainRefused,
    /// With TLS.
    Secure {
        /// The identity that the client's certificate proves.
        identity: &'a Identity,
        /// Whether the client has presented a certificate.
        has_certificate: bool,
    },
    /// A TLS connection meant for traffic between nodes: it uses the peer port, or the server name (SNI) reserved for
    /// nodes. Client calls on it are refused, whatever the certificate.
    Peer(&'a Identity),
}

/// What a client presents with a call.
#[derive(Debug, Clone, Copy)]
pub enum Proof<'a> {
    /// No credential other than the connection's client certificate, if any.
    Connection,
    /// A login token. Even an invalid token takes precedence over a certificate.
    Token(&'a [u8]),
    /// The result of an earlier login on the same connection.
    Login(&'a Principal),
}

/// Who may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Any client that can connect to the port.
    Everybody,
    /// The call needs no login, but the client's connection must be one on which a password login is allowed.
    Unauthenticated,
    /// Any authenticated user or node.
    Known,
    /// Only users with this role may make the call. The role is checked only while permissions are on.
    Role(&'static str),
    /// Only the nodes of the cluster.
    Nodes,
}

impl Audience {
    /// Returns whether unauthenticated clients may make the call.
    pub fn is_open_to_unauthenticated(self) -> bool {
        matches!(self, Self::Everybody | Self::Unauthenticated)
    }

    /// Returns whether the call changes the cluster or exposes all data. Such a call is always audited.
    pub fn is_admin_call(self) -> bool {
        matches!(self, Self::Role(_))
    }
}

/// Who a client is, and whether it may make its call.
#[derive(Debug)]
pub struct Admission {
    /// The identity under which the call runs.
    pub principal: Principal,
    /// Why the client may not make the call, or `None` if it may.
    pub refusal: Option<CallError>,
    /// Whether the decision must be repeated with the latest access rules, because this node's copy may be stale. See
    /// [`Node::admit_client`].
    pub needs_fresh_rules: bool,
}

impl Node {
    /// Admits or refuses a client, and first fetches the latest access rules and the last use of its token if the
    /// decision depends on them.
    pub async fn admit_client(
        &self,
        link: ClientTransport<'_>,
        proof: Proof<'_>,
        audience: Audience,
        deadline: Instant,
    ) -> Admission {
        let first = self.try_admit_client(link, proof, audience);
        if !first.needs_fresh_rules {
            return first;
        }
        let catch_up = async {
            self.newest_access(deadline).await?;
            if let (Proof::Token(token), Principal::Unknown(_)) = (proof, &first.principal) {
                self.ask_about_token(&String::from_utf8_lossy(token)).await;
            }
            Ok::<_, RequestError>(())
        };
        // Boxed, to keep the future of an idle connection small.
        let admission = match Box::pin(catch_up).await {
            Ok(()) => self.try_admit_client(link, proof, audience),
            Err(error) => Admission { refusal: Some(error.into()), ..first },
        };
        Admission { needs_fresh_rules: false, ..admission }
    }

    /// Like [`Node::admit_client`], but uses only this node's copy of the access rules, which may be stale.
    pub fn try_admit_client(&self, link: ClientTransport<'_>, proof: Proof<'_>, audience: Audience) -> Admission {
        let is_open = !self.has_permissions() && !self.options().begins_with_permissions;
        let is_unchecked = match (self.membership().etcd_mode(), audience) {
            (Some(_), Audience::Nodes) => {
                let refusal = Some(RequestError::PermissionDenied(ONLY_FOR_CLIENTS.into()).into());
                return Admission {
                    principal: Principal::Unknown(ONLY_FOR_CLIENTS.into()),
                    refusal,
                    needs_fresh_rules: false,
                };
            }
            // Like etcd, ignore a token while permissions are off.
            (Some(_), _) => matches!(link, ClientTransport::PlainClient),
            (None, _) => false,
        };
        if (is_unchecked || matches!(link, ClientTransport::Unprotected)) && is_open {
            return Admission { principal: Principal::Plain, refusal: None, needs_fresh_rules: false };
        }
        let is_for_anybody = audience == Audience::Everybody
            || (audience == Audience::Unauthenticated && link.refusal_of_password(self).is_none());
        match self.identify_client(link, proof, audience) {
            Ok(principal) => {
                let refusal = if is_for_anybody { None } else { self.check_audience(&principal, audience).err() };
                let needs_fresh_rules = match audience {
                    Audience::Role(_) => principal.user().is_some(),
                    _ => principal.user().is_some() && audience != Audience::Nodes && refusal.is_some(),
                };
                Admission { principal, refusal, needs_fresh_rules }
            }
            Err((missing, reason)) => Admission {
                refusal: (!is_for_anybody).then(|| CallError::Unauthenticated { missing, reason: reason.to_string() }),
                needs_fresh_rules: !is_for_anybody && missing == Missing::Token,
                principal: Principal::Unknown(reason),
            },
        }
    }

    fn check_audience(&self, principal: &Principal, audience: Audience) -> Result<(), CallError> {
        let checked = match (audience, principal) {
            (Audience::Nodes, Principal::Node) => return Ok(()),
            (Audience::Nodes, Principal::User { name, .. }) => Err(RequestError::PermissionDenied(format!(
                "user {name:?} is not a node: calls between nodes require a node certificate"
            ))),
            (Audience::Role(role), _) => self.authorize(principal, || Needs::role(role)),
            _ => self.check_permissions(principal, Needs::nothing),
        };
        checked.map(drop).map_err(|error| match error {
            RequestError::Unauthenticated(reason) if *principal == Principal::Plain => {
                CallError::Unauthenticated { missing: Missing::Login, reason }
            }
            error => error.into(),
        })
    }

    /// Identifies a client. The error says which kind of credential is missing, and has a message for the client.
    fn identify_client(
        &self,
        link: ClientTransport<'_>,
        proof: Proof<'_>,
        audience: Audience,
    ) -> Result<Principal, (Missing, Arc<str>)> {
        match (link, audience) {
            (ClientTransport::Unprotected, _) => return Ok(Principal::Plain),
            (ClientTransport::Peer(Identity::Node { .. }), Audience::Nodes) => return Ok(Principal::Node),
            (ClientTransport::Peer(Identity::Anonymous(reason)), Audience::Nodes) => {
                return Err((Missing::Certificate, reason.clone()));
            }
            _ => {}
        }
        if let Some(refusal) = link.refusal_of_password(self) {
            return Err(refusal);
        }
        let is_of_client = audience != Audience::Nodes;
        match (link, proof) {
            (_, Proof::Token(token)) if is_of_client => {
                self.user_of(&String::from_utf8_lossy(token)).map_err(|reason| (Missing::Token, reason.into()))
            }
            (_, Proof::Login(principal)) if is_of_client => Ok(principal.clone()),
            (ClientTransport::Secure { identity: Identity::User(name), .. }, _)
                if !self.options().clients.ignores_common_name =>
            {
                Ok(Principal::User { name: name.clone(), password: 0, login: LoginId::NONE })
            }
            (ClientTransport::Secure { identity: Identity::Node { is_out_of_date: true }, .. }, _) if is_of_client => {
                let reason = "your certificate has expired: the grace period applies only to calls between nodes";
                Err((Missing::Certificate, reason.into()))
            }
            (ClientTransport::Secure { identity: Identity::Node { .. }, .. }, _) => Ok(Principal::Node),
            _ if is_of_client && link.suffices(self) && !self.enforces_permissions() => Ok(Principal::Plain),
            (ClientTransport::Secure { identity: Identity::Anonymous(reason), has_certificate }, _) => {
                Err((if has_certificate { Missing::Certificate } else { Missing::Login }, reason.clone()))
            }
            (ClientTransport::Secure { identity: Identity::Unnamed, .. }, _) if is_of_client => {
                let reason = "your certificate has no common name, so it identifies no user: log in with a password";
                Err((Missing::Login, reason.into()))
            }
            _ if is_of_client => Err((Missing::Login, "authentication is required: log in with a password".into())),
            _ => Err((Missing::Certificate, "calls between nodes require a node certificate".into())),
        }
    }

    pub(crate) fn enforces_permissions(&self) -> bool {
        self.has_permissions() && self.store().access().rules().mode() == Mode::On
    }
}

impl ClientTransport<'_> {
    /// Returns why a password login is not allowed on this connection, or `None` if it is allowed.
    pub fn refusal_of_password(self, node: &Node) -> Option<(Missing, Arc<str>)> {
        let needs_certificate = node.options().clients.certificate == ClientCert::Require;
        match self {
            Self::Unprotected => Some((Missing::Tls, PASSWORD_NEEDS_TLS.into())),
            Self::PlainRefused => Some((Missing::Tls, PLAIN_REFUSED.into())),
            Self::Peer(_) => Some((Missing::Certificate, ONLY_FOR_NODES.into())),
            Self::Secure { identity: Identity::Anonymous(why), .. } if needs_certificate => {
                Some((Missing::Certificate, format!("this node requires a client certificate: {why}").into()))
            }
            Self::PlainClient | Self::Secure { .. } => None,
        }
    }

    /// Returns whether a client on this connection is admitted without a login while permissions are off.
    pub fn suffices(self, node: &Node) -> bool {
        match self {
            Self::PlainRefused | Self::Peer(_) => false,
            Self::Secure { identity: Identity::Anonymous(_), .. } => {
                node.options().clients.certificate == ClientCert::Optional
            }
            Self::Unprotected | Self::PlainClient | Self::Secure { .. } => true,
        }
    }
}
