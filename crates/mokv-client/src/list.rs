//! Range reads. [`ListBuilder`] configures the request, and [`List`] streams the resulting key-value pairs.

use std::future::IntoFuture;
use std::time::{Duration, SystemTime};

use mokv_proto::api::{BrowseRequest, BrowseResponse, Consistency, GetResponse, ListRequest};
use tokio::time::{sleep, timeout, timeout_at};
use tonic::{Request, Streaming};

use crate::client::{Client, Sent};
use crate::error::Error;
use crate::pair::{Pair, end_of};
use crate::range::KeyRange;
use crate::read::read_options;
use crate::transport::calls::{Opened, Source};
use crate::transport::retry::{Effect, Limit};

/// Name of the response header that carries the revision at which the range is read.
const REVISION_HEADER: &str = "mokv-revision";

/// Minimum time without data before a list stream is considered stalled.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// Backoff step for resuming a list stream. The delay grows by this amount after each consecutive failure.
const CUT_PAUSE: Duration = Duration::from_millis(50);

impl Client {
    /// Lists the key-value pairs in a range, sorted by key. All pairs are read at the same revision.
    ///
    /// The timeout applies to each pair rather than the whole list, so a large range can take as long as it needs.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub fn list(&self, range: KeyRange) -> ListBuilder {
        ListBuilder { client: self.clone(), request: range.to_list() }
    }

    /// Returns one page of the keys and folders directly under a prefix, like a directory listing.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn browse(&self, request: &BrowseRequest) -> Result<BrowseResponse, Error> {
        let answer =
            self.ask(
                Effect::Harmless,
                |attempt| async move { attempt.kv().browse(attempt.request(request.clone())).await },
            );
        answer.await
    }
}

/// A request to list a range of keys. See [`Client::list`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct ListBuilder {
    client: Client,
    request: ListRequest,
}

impl ListBuilder {
    /// Sets the maximum number of pairs to return. 0 means no limit.
    pub fn limit(mut self, limit: u64) -> Self {
        self.request.limit = limit;
        self
    }

    /// Requests only the keys, without their values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Lists the pairs in descending key order.
    pub fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    read_options!();
}

impl IntoFuture for ListBuilder {
    type Output = Result<List, Error>;
    type IntoFuture = Sent<List>;

    fn into_future(mut self) -> Self::IntoFuture {
        self.request.min_revision = self.client.seen().max(self.request.min_revision);
        Box::pin(List::start(self.client, self.request))
    }
}

/// A stream of key-value pairs, sorted by key and read at a single revision.
///
/// If the serving node fails, the list resumes on another node at the same revision, after the last pair received.
#[derive(Debug)]
pub struct List {
    client: Client,
    /// The request for the remaining pairs, used to resume the list after a failure.
    request: ListRequest,
    source: Source,
    pairs: Streaming<GetResponse>,
    revision: Option<u64>,
    /// Number of times the stream has failed since the last pair was received.
    cuts: u32,
    /// Whether at least one pair has been received.
    has_begun: bool,
    /// Number of non-UTF-8 keys received since the last UTF-8 key. A broken stream can resume only after a UTF-8 key,
    /// so the resumed stream repeats this many keys.
    binary_keys: u64,
    /// Number of pairs to skip at the start of a resumed stream, because the caller has already received them.
    repeated: u64,
    ended: bool,
}

impl List {
    async fn start(client: Client, request: ListRequest) -> Result<Self, Error> {
        let Opened { source, stream: (pairs, revision) } = open(&client, client.limit(), &request).await?;
        client.saw(revision.unwrap_or(0));
        Ok(Self {
            client,
            request,
            source,
            pairs,
            revision,
            cuts: 0,
            has_begun: false,
            binary_keys: 0,
            repeated: 0,
            ended: false,
        })
    }

    /// Returns the revision at which the pairs are read, or `None` if the server didn't report it.
    pub fn revision(&self) -> Option<u64> {
        self.revision
    }

    /// Returns the next pair, or `None` at the end of the list. After an error, the list is incomplete and must be
    /// requested again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Compacted`] if the list can't be resumed because its revision has been compacted. See [`Error`]
    /// for other errors.
    pub async fn next(&mut self) -> Result<Option<Pair>, Error> {
        Ok(self.next_response().await?.map(Pair::from))
    }

    /// Like [`List::next`], but also returns the key's [absolute end](crate::Set::expires_at), if it has one.
    ///
    /// # Errors
    ///
    /// Same as [`List::next`].
    pub async fn next_with_end(&mut self) -> Result<Option<(Pair, Option<SystemTime>)>, Error> {
        let Some(found) = self.next_response().await? else { return Ok(None) };
        let end = end_of(&found);
        Ok(Some((found.into(), end)))
    }

    async fn next_response(&mut self) -> Result<Option<GetResponse>, Error> {
        if self.ended {
            return Ok(None);
        }
        let limit = self.client.limit();
        let late = || Error::Unavailable(format!("timed out after {:?} waiting for the next key", limit.timeout));
        match timeout_at(limit.deadline, self.next_until(limit)).await {
            Ok(next) => next,
            Err(_) => {
                self.source.avoid();
                Err(late())
            }
        }
    }

    async fn next_until(&mut self, limit: Limit) -> Result<Option<GetResponse>, Error> {
        if self.revision.is_some() && !self.client.is_local(&self.source) {
            self.go_on(limit).await?;
        }
        loop {
            // Wait for only half of the timeout, which leaves time to resume on another node if this one hangs.
            let patience = (limit.timeout / 2).max(SILENCE_MIN);
            let error = match timeout(patience, self.pairs.message()).await {
                Ok(Ok(Some(_))) if self.repeated > 0 => {
                    self.repeated -= 1;
                    continue;
                }
                Ok(Ok(Some(pair))) => {
                    self.passed(&pair);
                    (self.cuts, self.has_begun) = (0, true);
                    return Ok(Some(pair));
                }
                Ok(Ok(None)) => {
                    self.ended = true;
                    return Ok(None);
                }
                Ok(Err(status)) => {
                    self.source.broke(&status);
                    match Error::of_stream(&status) {
                        error @ Error::Unavailable(_) => error,
                        error => return Err(error),
                    }
                }
                Err(_) => Error::Unavailable(format!("the list stream received no data for {patience:?}")),
            };
            self.source.avoid();
            // Give up if some pairs have arrived but their revision is unknown, because the remaining pairs must be
            // read at the same revision. If nothing has arrived, for example after a proxy error, the list can simply
            // restart.
            if self.revision.is_none() && self.has_begun {
                return Err(error);
            }
            sleep(CUT_PAUSE * self.cuts).await;
            self.cuts += 1;
            self.go_on(limit).await?;
        }
    }

    /// Reopens the stream to fetch the remaining pairs at the same revision.
    async fn go_on(&mut self, limit: Limit) -> Result<(), Error> {
        self.request.revision = self.revision.unwrap_or(self.request.revision);
        let mut request = self.request.clone();
        if request.limit > 0 {
            request.limit += self.binary_keys;
        }
        let Opened { source, stream: (pairs, revision) } = open(&self.client, limit, &request).await?;
        self.repeated = self.binary_keys;
        (self.source, self.pairs) = (source, pairs);
        self.revision = self.revision.or(revision);
        Ok(())
    }

    /// Advances the stored request past `pair`, so that a resumed list continues with the next key.
    fn passed(&mut self, pair: &GetResponse) {
        self.binary_keys = if pair.key_bytes.is_empty() { 0 } else { self.binary_keys + 1 };
        match (self.binary_keys, self.request.reverse) {
            (0, true) => self.request.end.clone_from(&pair.key),
            (0, false) => self.request.start = format!("{}\0", pair.key),
            _ => {}
        }
        if self.request.limit > 0 {
            self.request.limit -= 1;
            // End the list when the limit reaches 0, because the server would interpret 0 as "no limit".
            self.ended = self.request.limit == 0;
        }
    }

    /// Collects all remaining pairs into a vector.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn all(mut self) -> Result<Vec<Pair>, Error> {
        let mut pairs = Vec::new();
        while let Some(pair) = self.next().await? {
            pairs.push(pair);
        }
        Ok(pairs)
    }
}

/// Opens a list stream and returns it along with the revision from the response headers.
async fn open(
    client: &Client,
    limit: Limit,
    message: &ListRequest,
) -> Result<Opened<(Streaming<GetResponse>, Option<u64>)>, Error> {
    let opened = client.open(limit, |attempt| {
        // Don't set a gRPC deadline, because it would limit the lifetime of the whole stream.
        let request = Request::new(message.clone());
        async move {
            let (headers, pairs, _) = attempt.kv().list(request).await?.into_parts();
            let revision = headers.get(REVISION_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
            Ok((pairs, revision))
        }
    });
    opened.await
}
