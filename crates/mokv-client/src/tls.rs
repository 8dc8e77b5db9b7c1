//! Constructors for clients that connect over TLS.

use std::sync::Arc;

use mokv_tls::{ClientTls, Fallback, connector};

use crate::client::Client;
use crate::error::Error;
use crate::transport::dialer::Sockets;
use crate::transport::login::Account;

impl Client {
    /// Like [`Client::connect`], but uses TLS. Requests are authenticated as the user named in the client certificate.
    ///
    /// # Errors
    ///
    /// Same as [`Client::connect`].
    pub fn connect_with_tls(endpoints: &str, tls: ClientTls) -> Result<Self, Error> {
        Self::over_tls(endpoints, tls, None)
    }

    /// Like [`Client::connect_with_tls`], but authenticates with a username and password. The auth token is refreshed
    /// automatically.
    ///
    /// # Errors
    ///
    /// Same as [`Client::connect`]. The password is not checked here; a wrong password makes each later call fail.
    pub fn connect_as(endpoints: &str, tls: ClientTls, user: &str, password: &str) -> Result<Self, Error> {
        Self::over_tls(endpoints, tls, Some(Account::new(user.to_owned(), password.to_owned())))
    }

    fn over_tls(endpoints: &str, tls: ClientTls, account: Option<Account>) -> Result<Self, Error> {
        Self::over(endpoints, Sockets::Real(connector(Arc::new(tls), Fallback::None)), account, rand::make_rng())
    }
}
