//! A minimal client for etcd's API.
//!
//! It uses HTTP/2 directly. A full gRPC client needs as much CPU per call as a fast server, which would distort
//! measurements on a single machine.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use mokv_api::JoinedWrites;
use mokv_client::ClientTls;
use mokv_proto::etcd::etcdserverpb::request_op::Request as Operation;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use prost::Message;
use tonic::Status;
use tonic::codegen::http::header::{CONTENT_TYPE, TE};
use tonic::codegen::http::uri::{Authority, PathAndQuery, Scheme};
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Uri};

use crate::args::cluster::Login;
use crate::exit::Failure;
use crate::transfer::stream;

/// Size of the HTTP/2 flow control window, in bytes.
const WINDOW: u32 = 4 << 20;

/// One HTTP/2 connection. Its clones share it.
#[derive(Clone)]
pub(super) struct Connection {
    requests: SendRequest<Bytes>,
    address: Authority,
    token: Option<HeaderValue>,
}

impl Connection {
    pub(super) async fn open(
        address: &str,
        tls: Option<&Arc<ClientTls>>,
        login: Option<&Login>,
    ) -> Result<Self, Failure> {
        let stream = stream::connect(address, tls).await?;
        let mut settings = Builder::new();
        settings.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
        let (requests, connection) = settings
            .handshake(JoinedWrites::new(stream))
            .await
            .map_err(|error| Failure::unavailable(format!("{address} does not speak HTTP/2: {error}")))?;
        // Ignore connection errors here, because the pending calls report them.
        tokio::spawn(async move { drop(connection.await) });
        let mut opened = Self { requests, address: address.parse().map_err(Failure::usage)?, token: None };
        if let Some((name, password)) = login {
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            let answer = opened.call("/etcdserverpb.Auth/Authenticate", &request).await.map_err(Failure::error)?;
            let answer = AuthenticateResponse::decode(answer).map_err(Failure::error)?;
            opened.token = Some(answer.token.parse().map_err(Failure::error)?);
        }
        Ok(opened)
    }

    pub(super) async fn get(&mut self, key: String) -> Result<(), Status> {
        let request = RangeRequest { key: key.into(), ..Default::default() };
        self.call("/etcdserverpb.KV/Range", &request).await.map(drop)
    }

    pub(super) async fn set(&mut self, key: String, value: Bytes) -> Result<(), Status> {
        let request = PutRequest { key: key.into(), value, ..Default::default() };
        self.call("/etcdserverpb.KV/Put", &request).await.map(drop)
    }

    pub(super) async fn txn(&mut self, read: String, set: String, value: Bytes) -> Result<(), Status> {
        let read = RangeRequest { key: read.into(), ..Default::default() };
        let set = PutRequest { key: set.into(), value, ..Default::default() };
        let operations = [Operation::RequestRange(read), Operation::RequestPut(set)];
        let success = operations.map(|operation| RequestOp { request: Some(operation) }).into();
        self.call("/etcdserverpb.KV/Txn", &TxnRequest { success, ..Default::default() }).await.map(drop)
    }

    /// Deletes all keys from `start` to `end`.
    pub(super) async fn delete(&mut self, start: &str, end: &str) -> Result<(), Status> {
        let (key, range_end) = (start.to_owned().into(), end.to_owned().into());
        let request = DeleteRangeRequest { key, range_end, ..Default::default() };
        self.call("/etcdserverpb.KV/DeleteRange", &request).await.map(drop)
    }

    /// Starts watching the key range `start..end`, and waits for the server to confirm the watch.
    pub(super) async fn watch(&mut self, start: &str, end: &str) -> Result<Watch, Status> {
        let (key, range_end) = (start.to_owned().into(), end.to_owned().into());
        let create = WatchCreateRequest { key, range_end, ..Default::default() };
        let (response, mut requests) = self.begin("/etcdserverpb.Watch/Watch").await?;
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send_data(framed(&request), false).map_err(broken)?;
        let answer = response.await.map_err(broken)?;
        check(answer.headers())?;
        let mut watch = Watch { _requests: requests, answers: answer.into_body(), received: BytesMut::new() };
        watch.next().await?;
        Ok(watch)
    }

    /// Makes a unary gRPC call (one request, one response).
    async fn call(&mut self, path: &'static str, request: &impl Message) -> Result<Bytes, Status> {
        let (response, mut body) = self.begin(path).await?;
        body.send_data(framed(request), true).map_err(broken)?;
        let answer = response.await.map_err(broken)?;
        check(answer.headers())?;
        let mut body = answer.into_body();
        let mut message = Bytes::new();
        while let Some(data) = body.data().await {
            let data = data.map_err(broken)?;
            body.flow_control().release_capacity(data.len()).map_err(broken)?;
            message = if message.is_empty() { data } else { [message, data].concat().into() };
        }
        if let Some(trailers) = body.trailers().await.map_err(broken)? {
            check(&trailers)?;
        }
        // A compression flag and the length.
        message.advance(message.len().min(5));
        Ok(message)
    }

    async fn begin(&mut self, path: &'static str) -> Result<(ResponseFuture, SendStream<Bytes>), Status> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.address.clone());
        let uri = uri.path_and_query(PathAndQuery::from_static(path)).build().expect("all parts are valid");
        let mut request = Request::post(uri)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(TE, HeaderValue::from_static("trailers"));
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        let request = request.body(()).map_err(|error| Status::invalid_argument(error.to_string()))?;
        poll_fn(|cx| self.requests.poll_ready(cx)).await.map_err(broken)?;
        self.requests.send_request(request, false).map_err(broken)
    }
}

/// The responses to one watch.
pub(super) struct Watch {
    /// Keeps the request stream open, because closing it would end the watch.
    _requests: SendStream<Bytes>,
    answers: RecvStream,
    received: BytesMut,
}

impl Watch {
    /// Waits for the next response. Returns the values in it.
    pub(super) async fn next(&mut self) -> Result<Vec<Bytes>, Status> {
        let message = loop {
            if let Some(header) = self.received.first_chunk::<5>() {
                let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
                if self.received.len() >= 5 + length {
                    self.received.advance(5);
                    break self.received.split_to(length).freeze();
                }
            }
            let Some(data) = self.answers.data().await else {
                let trailers = self.answers.trailers().await.map_err(broken)?;
                check(&trailers.unwrap_or_default())?;
                return Err(Status::unavailable("the server ended the watch"));
            };
            let data = data.map_err(broken)?;
            self.answers.flow_control().release_capacity(data.len()).map_err(broken)?;
            self.received.extend_from_slice(&data);
        };
        let response = WatchResponse::decode(message).map_err(|error| Status::internal(error.to_string()))?;
        if response.canceled {
            return Err(Status::cancelled(response.cancel_reason));
        }
        Ok(response.events.into_iter().filter_map(|event| event.kv).map(|pair| pair.value).collect())
    }
}

/// Encodes a message as an uncompressed, length-prefixed gRPC frame.
fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode(&mut frame).expect("there is room for the message");
    frame.freeze()
}

fn check(headers: &HeaderMap) -> Result<(), Status> {
    if headers.get(Status::GRPC_STATUS).is_none_or(|code| code == "0") {
        return Ok(());
    }
    Status::from_header_map(headers).map_or(Ok(()), Err)
}

fn broken(error: h2::Error) -> Status {
    Status::unavailable(error.to_string())
}
