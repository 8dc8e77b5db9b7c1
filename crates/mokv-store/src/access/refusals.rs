//! Turns a denied call or an invalid change of the rules into the error that the client gets.

use mokv_base::types::error::RequestError;

use super::{Denied, RulesError};

impl From<Denied> for RequestError {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Unauthenticated(reason) => Self::Unauthenticated(reason),
            Denied::Forbidden(reason) => Self::PermissionDenied(reason),
        }
    }
}

impl From<RulesError> for RequestError {
    fn from(error: RulesError) -> Self {
        match error {
            RulesError::Missing { .. } => Self::NotFound(error.to_string()),
            RulesError::Exists { .. } | RulesError::Refused(_) => Self::Refused(error.to_string()),
            RulesError::Invalid(reason) => Self::Invalid(reason),
        }
    }
}
