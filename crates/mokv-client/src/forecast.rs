//! Checks in advance whether a large change fits the prefix limits.

use mokv_proto::inspect::{ForecastRequest, ForecastResponse, PlannedWrite};
use prost::Message;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::Error;

/// Maximum total size in bytes of the writes in one `ForecastRequest`. A single larger write is sent alone. The limit
/// is low, so that requests fit any usual `max-request-bytes`.
const REQUEST_BYTES_MAX: usize = 4 << 10;

impl Client {
    /// Predicts whether `writes`, whose keys begin with `prefix`, would fit the limits of all prefixes. Nothing is written.
    ///
    /// List each key only once, and the deletions first. In the response, `grows` marks each write that makes its prefix
    /// larger. Send those writes last, so that no step exceeds a limit. `grows` is empty if there are no limits.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the node has too little memory for the check. See [`Error`] for other errors.
    pub async fn forecast(
        &self,
        prefix: &str,
        writes: impl IntoIterator<Item = PlannedWrite>,
    ) -> Result<ForecastResponse, Error> {
        let empty = ForecastRequest { prefix: prefix.to_owned(), writes: Vec::new() };
        // Send an empty request first, to avoid uploading the values if no limit applies.
        let unchanged = self.forecast_of(std::slice::from_ref(&empty)).await?;
        if !unchanged.has_limits {
            return Ok(unchanged);
        }
        let (mut requests, mut last, mut bytes) = (Vec::new(), empty.clone(), 0);
        for write in writes {
            bytes += write.encoded_len();
            if bytes > REQUEST_BYTES_MAX {
                requests.push(std::mem::replace(&mut last, empty.clone()));
                bytes = write.encoded_len();
            }
            last.writes.push(write);
        }
        requests.push(last);
        self.forecast_of(&requests).await
    }

    /// Sends `requests` in one call, and merges the responses.
    async fn forecast_of(&self, requests: &[ForecastRequest]) -> Result<ForecastResponse, Error> {
        let opened = self.open(self.limit(), |attempt| async move {
            Ok(attempt.inspect().forecast(tokio_stream::iter(requests.to_vec())).await?.into_inner())
        });
        let (mut responses, mut merged) = (opened.await?.stream, ForecastResponse::default());
        let unanswered = || Error::Unavailable("the node stopped answering while it checked the limits".into());
        for _ in requests {
            let response = timeout(self.timeout, responses.message()).await.map_err(|_| unanswered())?;
            let response = response.map_err(|status| Error::of_stream(&status))?.ok_or_else(unanswered)?;
            merged.grows.extend(response.grows);
            (merged.has_limits, merged.exceeded) = (response.has_limits, response.exceeded);
        }
        Ok(merged)
    }
}
