//! A minimal etcd API client with retries and failover.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::ClientTls;
use mokv_proto::etcd::etcdserverpb::auth_client::AuthClient;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    AuthenticateRequest, RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::time::{Instant, sleep};
use tokio_stream::{StreamExt, once, pending};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::exit::Failure;
use crate::output::note;
use crate::transfer::{OUTAGE_MAX, stream};

/// Interval between HTTP/2 pings, and the timeout for their answer. etcd rejects pings that are less than 5 s apart.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Delay before a failed request or a broken watch is repeated.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Time after which the user is warned that a server is not responding. Also used as the connect timeout.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// An etcd API client that fails over to the next server when one is unavailable. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Remote {
    pub(super) name: &'static str,
    servers: Vec<(String, Channel)>,
    current: usize,
    login: Option<(String, String)>,
    token: Option<MetadataValue<Ascii>>,
}

/// Calls a gRPC method through a `Remote`, with retries and no limit on the response size.
macro_rules! ask {
    ($remote:expr, $client:ident.$method:ident($request:expr)) => {
        $remote.ask($request, |channel, request| async move {
            $client::new(channel).max_decoding_message_size(usize::MAX).$method(request).await
        })
    };
}
pub(super) use ask;

impl Remote {
    pub(super) async fn connect(
        name: &'static str,
        addresses: &[String],
        tls: Option<ClientTls>,
        login: Option<(String, String)>,
    ) -> Result<Self, Failure> {
        let connector = stream::connector(tls.map(Arc::new));
        let connect = |address: &String| {
            if address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
                return Err(Failure::usage(format!(
                    "{address:?} has no port: use HOST:PORT, for example {address}:2379"
                )));
            }
            let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(Failure::usage)?;
            let endpoint = endpoint.tcp_nodelay(true).connect_timeout(WARN_AFTER);
            let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_INTERVAL);
            Ok((address.to_owned(), connector.channel(&endpoint)))
        };
        let servers = addresses.iter().map(connect).collect::<Result<_, Failure>>()?;
        let mut remote = Self { name, servers, current: 0, login: None, token: None };
        if let Some((name, password)) = login {
            let asked = AuthenticateRequest { name: name.clone(), password: password.clone() };
            let answer = ask!(remote, AuthClient.authenticate(asked)).await?;
            remote.token = Some(answer.token.parse().map_err(Failure::error)?);
            remote.login = Some((name, password));
        }
        Ok(remote)
    }

    /// Converts a gRPC error into a `Failure` prefixed with the cluster's name.
    pub(super) fn failed(&self, status: &Status) -> Failure {
        Failure::error(format!("{}: {}", self.name, status.message()))
    }

    pub(super) async fn ask<Q: Clone, A, F>(
        &mut self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, Failure>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let answered = self.try_ask(request, call).await;
        answered.map_err(|status| self.failed(&status))
    }

    pub(super) async fn try_ask<Q: Clone, A, F>(
        &mut self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let began = Instant::now();
        let (mut is_told, mut has_logged_in) = (false, false);
        loop {
            let mut asked = Request::new(request.clone());
            if let Some(token) = &self.token {
                asked.metadata_mut().insert("token", token.clone());
            }
            let (address, channel) = self.servers[self.current].clone();
            match call(channel, asked).await {
                Ok(answer) => return Ok(answer.into_inner()),
                // Retry on the next server. This is safe because each write of a key has a condition.
                Err(status) if is_outage(&status) && began.elapsed() < OUTAGE_MAX => {
                    if began.elapsed() >= WARN_AFTER && !std::mem::replace(&mut is_told, true) {
                        note(format_args!(
                            "{} is not responding at {address}: {}; still trying",
                            self.name,
                            status.message()
                        ));
                    }
                    self.current = (self.current + 1) % self.servers.len();
                    sleep(RETRY_PAUSE).await;
                }
                Err(status) if needs_login(&status) && self.login.is_some() && !has_logged_in => {
                    has_logged_in = true;
                    self.log_in_again().await?;
                }
                Err(status) => return Err(status),
            }
        }
    }

    /// Fetches a new auth token. By default, etcd tokens expire after five minutes.
    async fn log_in_again(&mut self) -> Result<(), Status> {
        let Some((name, password)) = self.login.clone() else { return Ok(()) };
        let (_, channel) = self.servers[self.current].clone();
        let answer = AuthClient::new(channel).authenticate(AuthenticateRequest { name, password }).await?;
        self.token = answer.into_inner().token.parse().ok();
        Ok(())
    }

    /// Reads up to `limit` pairs in the range `key..range_end`. A `range_end` of `\0` means no upper bound.
    pub(super) async fn read(
        &mut self,
        key: Bytes,
        range_end: Bytes,
        revision: i64,
        limit: i64,
    ) -> Result<RangeResponse, Status> {
        let range = RangeRequest { key, range_end, revision, limit, ..Default::default() };
        self.try_ask(range, |channel, request| async move {
            KvClient::new(channel).max_decoding_message_size(usize::MAX).range(request).await
        })
        .await
    }

    /// Returns the cluster's ID and current revision. Reads `key`, for which the user needs permission.
    pub(super) async fn header(&mut self, key: Bytes) -> Result<ResponseHeader, Failure> {
        let found = self.read(key, Bytes::new(), 0, 1).await.map_err(|status| self.failed(&status))?;
        Ok(found.header.unwrap_or_default())
    }

    /// Watches a range of keys, starting at `start_revision`.
    pub(super) async fn watch(
        &mut self,
        (key, range_end): (Bytes, Bytes),
        start_revision: i64,
    ) -> Result<Streaming<WatchResponse>, Failure> {
        let create = WatchCreateRequest { key, range_end, start_revision, progress_notify: true, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.ask(create, |channel, request| async move {
            let (metadata, extensions, create) = request.into_parts();
            let requests = once(create).chain(pending());
            WatchClient::new(channel)
                .max_decoding_message_size(usize::MAX)
                .watch(Request::from_parts(metadata, extensions, requests))
                .await
        })
        .await
    }
}

/// Returns whether a request failed because the server is down, cut off or without a leader.
fn is_outage(status: &Status) -> bool {
    // Only errors of the connection itself have a source.
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) || status.source().is_some()
}

/// Returns whether a request failed because the auth token expired or was invalidated by a change to users or roles.
fn needs_login(status: &Status) -> bool {
    status.code() == Code::Unauthenticated || status.message().contains("revision of auth store is old")
}
