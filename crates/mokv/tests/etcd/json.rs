//! Sends etcd requests as JSON over HTTP/1.1.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use mokv_proto::ETCD_DESCRIPTORS;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::Value;
use tokio::net::TcpStream;

use crate::etcd::calls::Call;
use crate::etcd::sides::etcd_minor;

/// An HTTP connection to a server's etcd JSON API.
pub(crate) struct Pages {
    connection: SendRequest<Full<Bytes>>,
    host: String,
    etcd_minor: u32,
    pool: DescriptorPool,
}

impl Pages {
    pub(crate) async fn connect(address: &str) -> Self {
        let tcp = TcpStream::connect(address).await.expect("a connection");
        let (connection, driver) = handshake(TokioIo::new(tcp)).await.expect("HTTP");
        tokio::spawn(driver);
        Self {
            connection,
            host: address.to_owned(),
            etcd_minor: etcd_minor(),
            pool: DescriptorPool::decode(ETCD_DESCRIPTORS).expect("descriptors"),
        }
    }

    /// Posts `text` to a path below `/v3/`, and returns the body of the response.
    pub(crate) async fn post(&mut self, path: &str, text: String) -> Bytes {
        let request = Request::post(format!("/v3/{path}")).header(header::HOST, &self.host);
        let request = request.body(Full::new(Bytes::from(text))).expect("a request");
        let answer = self.connection.send_request(request).await.expect("an answer");
        answer.into_body().collect().await.expect("a body").to_bytes()
    }

    /// Sends a request and returns the JSON response, with server-specific fields removed.
    pub(crate) async fn answer(&mut self, call: &Call) -> Value {
        let (path, kind, message) = match call {
            Call::Range(range) => ("kv/range", "RangeRequest", range.encode_to_vec()),
            Call::Put(put) => ("kv/put", "PutRequest", put.encode_to_vec()),
            Call::Delete(delete) => ("kv/deleterange", "DeleteRangeRequest", delete.encode_to_vec()),
            Call::Txn(txn) => ("kv/txn", "TxnRequest", txn.encode_to_vec()),
            Call::Compact(compact) => ("kv/compaction", "CompactionRequest", compact.encode_to_vec()),
            Call::Grant(grant) => ("lease/grant", "LeaseGrantRequest", grant.encode_to_vec()),
            Call::Revoke(revoke) => ("lease/revoke", "LeaseRevokeRequest", revoke.encode_to_vec()),
            Call::TimeToLive(ask) => ("lease/timetolive", "LeaseTimeToLiveRequest", ask.encode_to_vec()),
            Call::Leases(ask) => ("lease/leases", "LeaseLeasesRequest", ask.encode_to_vec()),
        };
        let kind = self.pool.get_message_by_name(&format!("etcdserverpb.{kind}")).expect("a message");
        let message = DynamicMessage::decode(kind, &message[..]).expect("the same message");
        let options = SerializeOptions::new().use_proto_field_name(true);
        let text = message.serialize_with_options(serde_json::value::Serializer, &options).expect("JSON").to_string();
        let body = self.post(path, text).await;
        let mut answer: Value = serde_json::from_slice(&body).unwrap_or_else(|_| panic!("{body:?}"));
        if let Some(header) = answer["header"].as_object_mut() {
            for name in ["cluster_id", "member_id", "raft_term"] {
                header.remove(name);
            }
        }
        // Like etcd before 3.6, mökv repeats an error's message in the field `error`.
        if self.etcd_minor >= 6 && answer["error"] == answer["message"] {
            answer.as_object_mut().expect("an object").remove("error");
        }
        if matches!(call, Call::TimeToLive(_)) {
            // Normalize the response, because the remaining TTL depends on timing and etcd returns the keys unordered.
            answer["TTL"] = (answer["TTL"] != "-1").into();
            answer["keys"].as_array_mut().into_iter().for_each(|keys| keys.sort_by_key(Value::to_string));
        }
        if let Some(leases) = answer["leases"].as_array_mut() {
            leases.sort_by_key(Value::to_string);
        }
        answer
    }
}
