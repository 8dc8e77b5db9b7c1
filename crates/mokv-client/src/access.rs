//! Client methods for managing users, roles and permissions.

use mokv_proto::auth::change_request::Change;
use mokv_proto::auth::{
    ChangeRequest, ChangeResponse, GetRulesRequest, GetRulesResponse, WhoAmIRequest, WhoAmIResponse,
};

use crate::client::Client;
use crate::error::Error;
use crate::transport::retry::Effect;

impl Client {
    /// Returns the user that this client is authenticated as, and the user's permissions.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn who_am_i(&self) -> Result<WhoAmIResponse, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            attempt.auth().who_am_i(attempt.request(WhoAmIRequest {})).await
        });
        answer.await
    }

    /// Returns all users and roles, and whether access control is enabled. Requires the `root` role.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn access_rules(&self) -> Result<GetRulesResponse, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            attempt.auth().get_rules(attempt.request(GetRulesRequest {})).await
        });
        answer.await
    }

    /// Applies a change to users, roles or permissions. Requires the `root` role.
    ///
    /// Once this method returns, every node enforces the change for new requests.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn change_access(&self, change: Change) -> Result<(), Error> {
        let answer = self.ask(Effect::Write, |attempt| {
            let request = attempt.request(ChangeRequest { change: Some(change.clone()) });
            async move { attempt.auth().change(request).await }
        });
        answer.await.map(|ChangeResponse {}| ())
    }
}
