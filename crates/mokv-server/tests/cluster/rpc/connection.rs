//! Tests for behavior seen in other gRPC libraries: invalid `:authority` headers, timeouts and compressed messages.
//!
//! The `:authority` tests write raw HTTP/2 frames, because Rust clients refuse to send an invalid value.

use std::time::Duration;

use mokv_proto::api::{GetResponse, SetRequest};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;
use tonic::codec::CompressionEncoding;

use super::{Running, Setup, get, set};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0x0;
const HEADERS: u8 = 0x1;
const RST_STREAM: u8 = 0x3;
const SETTINGS: u8 = 0x4;
const GO_AWAY: u8 = 0x7;

const ACK: u8 = 0x1;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;

const PROTOCOL_ERROR: u32 = 1;

struct Frame {
    kind: u8,
    stream: u32,
    payload: Vec<u8>,
}

/// An HTTP/2 connection for sending and receiving raw frames.
struct Connection(TcpStream);

impl Connection {
    async fn open(server: &Running) -> Self {
        let mut connection = Self(TcpStream::connect(server.address).await.expect("connect"));
        connection.0.write_all(PREFACE).await.expect("preface");
        connection.send(SETTINGS, 0, 0, &[]).await;
        // Wait for the server's SETTINGS frame before sending a request, as some real clients do.
        assert_eq!(connection.receive().await.expect("settings").kind, SETTINGS);
        connection.send(SETTINGS, ACK, 0, &[]).await;
        connection
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        self.0.write_all(&frame).await.expect("send");
    }

    /// Reads the next frame. Returns `None` if the connection is closed.
    async fn receive(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        self.0.read_exact(&mut head).await.ok()?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; length as usize];
        self.0.read_exact(&mut payload).await.ok()?;
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        Some(Frame { kind: head[3], stream, payload })
    }

    async fn send_headers(&mut self, stream: u32, headers: &[(&str, &str)]) {
        let block = headers.iter().flat_map(|(name, value)| {
            // Encode the header as an HPACK literal with incremental indexing.
            let mut field = vec![0x40, name.len() as u8];
            field.extend(name.as_bytes());
            field.push(value.len() as u8);
            field.extend(value.as_bytes());
            field
        });
        self.send(HEADERS, END_HEADERS, stream, &block.collect::<Vec<u8>>()).await;
    }

    /// Waits for the connection's first response, and returns the value of its header `name`.
    async fn response_header(&mut self, name: &str) -> Option<String> {
        loop {
            let frame = self.receive().await.expect("a response");
            if frame.kind == HEADERS {
                let headers = loona_hpack::Decoder::new().decode(&frame.payload).expect("valid headers");
                let (_, value) = headers.into_iter().find(|(found, _)| found == name.as_bytes())?;
                return String::from_utf8(value).ok();
            }
        }
    }

    /// Sends a `Get` request with the given `:authority`.
    async fn ask(&mut self, authority: &str, stream: u32, key: &str) {
        let headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/api.KV/Get"),
            (":authority", authority),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        self.send_headers(stream, &headers).await;
        let request = get(key).encode_to_vec();
        let mut message = vec![0];
        message.extend((request.len() as u32).to_be_bytes());
        message.extend(request);
        self.send(DATA, END_STREAM, stream, &message).await;
    }

    /// Waits for the response on `stream`. Returns the value, or the HTTP/2 error code if the stream was reset.
    async fn answer(&mut self, stream: u32) -> Result<Vec<u8>, u32> {
        loop {
            let frame = self.receive().await.expect("the connection lives");
            match frame.kind {
                DATA if frame.stream == stream => {
                    return Ok(GetResponse::decode(&frame.payload[5..]).expect("an answer").value.to_vec());
                }
                RST_STREAM if frame.stream == stream => return Err(number(&frame.payload)),
                _ => {}
            }
        }
    }

    /// Waits for a GOAWAY frame and returns its error code.
    async fn end(&mut self) -> u32 {
        loop {
            let frame = self.receive().await.expect("a GOAWAY frame");
            if frame.kind == GO_AWAY {
                return number(&frame.payload[4..]);
            }
        }
    }
}

fn number(payload: &[u8]) -> u32 {
    u32::from_be_bytes(payload[..4].try_into().expect("four bytes"))
}

#[tokio::test]
async fn any_authority_is_accepted() {
    let server = Running::start(Setup::default()).await;
    server.fill([("k", "v")]).await;
    for authority in ["", "127.0.0.1:8400,127.0.0.1:8410", "/run/mokv.sock", "localhost:8400"] {
        let mut connection = Connection::open(&server).await;
        for stream in [1, 3, 5] {
            connection.ask(authority, stream, "k").await;
            assert_eq!(connection.answer(stream).await, Ok(b"v".to_vec()), "{authority:?}");
        }
    }
}

#[tokio::test]
async fn invalid_authority_after_a_valid_one_is_rejected() {
    let server = Running::start(Setup::default()).await;
    server.fill([("k", "v")]).await;
    let mut connection = Connection::open(&server).await;
    connection.ask("localhost", 1, "k").await;
    assert_eq!(connection.answer(1).await, Ok(b"v".to_vec()));
    connection.ask("", 3, "k").await;
    assert_eq!(connection.answer(3).await, Err(PROTOCOL_ERROR));
}

#[tokio::test]
async fn broken_headers_end_the_connection_whatever_the_authority() {
    let server = Running::start(Setup::default()).await;
    server.fill([("k", "v")]).await;
    for authority in ["localhost", ""] {
        let mut connection = Connection::open(&server).await;
        connection.ask(authority, 1, "k").await;
        assert_eq!(connection.answer(1).await, Ok(b"v".to_vec()));
        // Send a header block that refers to a nonexistent HPACK table entry.
        connection.send(HEADERS, END_HEADERS, 3, &[0xff, 0x7f]).await;
        assert_eq!(connection.end().await, PROTOCOL_ERROR, "{authority:?}");
    }
}

#[tokio::test]
async fn compressed_requests_get_compressed_responses() {
    let server = Running::start(Setup::default()).await;
    let value = vec![b'v'; 100_000];
    let mut plain = server.kv().await.accept_compressed(CompressionEncoding::Gzip);
    let mut compressing = plain.clone().send_compressed(CompressionEncoding::Gzip);
    compressing.set(set("k", value.clone())).await.expect("set");
    for (kv, expected) in [(&mut compressing, Some("gzip")), (&mut plain, None)] {
        let answer = kv.get(get("k")).await.expect("get");
        let encoding = answer.metadata().get("grpc-encoding").map(|value| value.to_str().expect("text").to_owned());
        assert_eq!(encoding.as_deref(), expected);
        assert_eq!(answer.into_inner().value, value);
    }
}

#[tokio::test]
async fn size_limit_applies_after_decompression() {
    let server = Running::start(Setup::default()).await;
    let mut kv = server.kv().await.send_compressed(CompressionEncoding::Gzip);
    // The 3 MiB value compresses to a few kilobytes, so it exceeds the limit only after decompression.
    let status = kv.set(SetRequest { key: "k".into(), value: vec![0; 3 << 20].into(), ..Default::default() }).await;
    let (code, reason, _) = super::reason(status);
    assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "REQUEST_TOO_LARGE"));
    kv.get(get("none")).await.expect_err("the connection lives");
}

#[tokio::test]
async fn call_is_cancelled_when_its_timeout_expires() {
    let server = Running::start(Setup::default()).await;
    let mut connection = Connection::open(&server).await;
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/api.KV/Get"),
        ("content-type", "application/grpc"),
        ("grpc-timeout", "10m"),
    ];
    // The request message is never sent, so only the timeout can end the call.
    connection.send_headers(1, &headers).await;
    let status = timeout(Duration::from_secs(30), connection.response_header("grpc-status")).await;
    assert_eq!(status.expect("a response").map(|code| Code::from_bytes(code.as_bytes())), Some(Code::Cancelled));
}

#[tokio::test]
async fn http_response_has_a_date() {
    let server = Running::start(Setup::default()).await;
    let mut connection = Connection::open(&server).await;
    connection.send_headers(1, &[(":method", "GET"), (":scheme", "http"), (":path", "/livez")]).await;
    let date = connection.response_header("date").await.expect("a Date header");
    assert!(httpdate::parse_http_date(&date).is_ok(), "{date}");
}
