//! Read-only endpoints under `/v1/` that report on the cluster: `status`, `members`, `locks`, `leases`, `usage` and
//! `findings`.

use mokv_proto::api::ListLeasesRequest;
use mokv_proto::cluster::{ListMembersRequest, Member, StatusRequest};
use mokv_proto::inspect::{GetUsageRequest, LimitedPrefix, ListLocksRequest, Lock, Place};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::codegen::http::request::Parts;

use super::caller::HttpCaller;
use super::parameters::Parameters;
use super::problem::Problem;
use super::{Web, findings, json, unknown_path};

pub(super) async fn answer(
    caller: &HttpCaller,
    web: &Web,
    path: &str,
    head: &Parts,
) -> Result<Response<Body>, Problem> {
    let known: &[&str] = match path {
        "locks" => &["prefix"],
        "usage" => &["prefix", "delimiter", "delimiters", "limit"],
        _ => &[],
    };
    let parameters = Parameters::parse(head.uri.query(), known);
    let answer = match path {
        "status" => status(caller, web).await?,
        "members" => members(caller).await?,
        "locks" => return locks(caller, parameters?.text("prefix")?.unwrap_or_default()).await,
        "findings" => findings::diagnose(caller).await?,
        "usage" => usage(caller, &parameters?).await?,
        "leases" => {
            let leases = caller.kv().list_leases(ListLeasesRequest {}).await?.into_inner();
            let to_json = move || json!({ "leases": leases.lease_ids.iter().map(u64::to_string).collect::<Vec<_>>() });
            return caller.respond(to_json).await;
        }
        _ => return Err(unknown_path()),
    };
    caller.respond(|| answer).await
}

async fn status(caller: &HttpCaller, web: &Web) -> Result<Value, Problem> {
    let status = caller.cluster().status(StatusRequest {}).await?.into_inner();
    let limits = web.node.limits();
    Ok(json!({
        "name": status.name,
        "node_id": status.node_id.to_string(),
        "cluster_id": status.cluster_id,
        "rpc_addr": status.rpc_addr,
        "version": status.version,
        "state": status.state,
        "leader_id": status.leader_id.to_string(),
        "term": status.term,
        "ready": status.ready,
        "not_ready_reason": status.not_ready_reason,
        "warning": status.warning,
        "insecure": status.insecure,
        "disk_full": status.disk_full,
        "revision": status.revision,
        "keys": status.keys,
        "memory_bytes": status.memory_bytes,
        "memory_quota_bytes": status.memory_quota_bytes,
        "limits": {
            "key_bytes": limits.key_bytes_max,
            "value_bytes": limits.value_bytes_max,
            "request_bytes": limits.request_bytes_max,
            "txn_operations": limits.txn_operations_max,
        },
    }))
}

async fn members(caller: &HttpCaller) -> Result<Value, Problem> {
    let members = caller.cluster().list_members(ListMembersRequest {}).await?.into_inner().members;
    Ok(json!({ "members": members.iter().map(member).collect::<Vec<_>>() }))
}

fn member(member: &Member) -> Value {
    json!({
        "name": member.name,
        "node_id": member.node_id.to_string(),
        "rpc_addr": member.rpc_addr,
        "role": member.role().name(),
        "is_leader": member.is_leader,
        "lag": member.lag,
        "last_heard_ms": member.last_heard_ms,
        "gossip": member.gossip().name(),
    })
}

async fn locks(caller: &HttpCaller, prefix: &str) -> Result<Response<Body>, Problem> {
    let answer = caller.inspect().list_locks(ListLocksRequest { prefix: prefix.to_owned() }).await?.into_inner();
    let lock =
        |Lock { name, places }: &Lock| json!({ "name": name, "places": places.iter().map(place).collect::<Vec<_>>() });
    caller
        .respond(move || json!({ "locks": answer.locks.iter().map(lock).collect::<Vec<_>>(), "more": answer.more }))
        .await
}

async fn usage(caller: &HttpCaller, parameters: &Parameters) -> Result<Value, Problem> {
    let text = |name| parameters.text(name).map(|text| text.unwrap_or_default().to_owned());
    let limit = u32::try_from(parameters.number("limit")?).unwrap_or(u32::MAX);
    let other_delimiters = text("delimiters")?.chars().map(String::from).collect();
    let asked = GetUsageRequest { prefix: text("prefix")?, delimiter: text("delimiter")?, other_delimiters, limit };
    let answer = caller.inspect().get_usage(asked).await?.into_inner();
    let items = answer.items.iter().map(|item| {
        let (name, prefix) = json::bytes("prefix", &item.prefix);
        let mut shown = json!({});
        shown[name] = prefix;
        shown["keys"] = item.keys.into();
        shown["bytes"] = item.bytes.into();
        shown["reads_per_second"] = item.reads_per_second.into();
        shown["writes_per_second"] = item.writes_per_second.into();
        shown
    });
    let limits = answer.limits.iter().map(|limited| {
        let LimitedPrefix { prefix, keys, bytes, max_keys, max_bytes, keep_versions, versions, version_bytes } =
            limited;
        let (name, prefix) = json::bytes("prefix", prefix);
        let mut shown = json!({
            "keys": keys,
            "bytes": bytes,
            "max_keys": max_keys,
            "max_bytes": max_bytes,
            "keep_versions": keep_versions,
            "versions": versions,
            "version_bytes": version_bytes,
        });
        shown[name] = prefix;
        shown
    });
    Ok(json!({ "items": items.collect::<Vec<_>>(), "limits": limits.collect::<Vec<_>>(), "revision": answer.revision }))
}

fn place(place: &Place) -> Value {
    let Place { key, holder, lease_id, token, ttl_ms, remaining_ms } = place;
    let mut shown = json!({
        "key": key,
        "lease_id": lease_id.to_string(),
        "token": token,
        "ttl_ms": ttl_ms,
        "remaining_ms": remaining_ms,
    });
    let (name, holder) = json::bytes("value", holder);
    shown[name.replace("value", "holder")] = holder;
    shown
}
