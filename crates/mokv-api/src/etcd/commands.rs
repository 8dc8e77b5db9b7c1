//! Converts etcd put and delete requests to state machine commands. Used for both standalone calls and transactions.

use mokv_node::Limits;
use mokv_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};
use mokv_proto::internal;
use mokv_store::command::Op;
use tonic::Status;

use super::{error, range};

pub(super) fn set(put: PutRequest, limits: &Limits) -> Result<internal::Set, Status> {
    let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
    if key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    if ignore_value && !value.is_empty() {
        return Err(error::invalid("value is provided"));
    }
    if ignore_lease && lease != 0 {
        return Err(error::invalid("lease is provided"));
    }
    check_sizes(&key, &value, limits)?;
    Ok(internal::Set {
        key,
        value,
        lease_id: lease.cast_unsigned(),
        return_previous: prev_kv,
        keep_ttl: ignore_lease,
        keep_value: ignore_value,
        ..internal::Set::default()
    })
}

pub(super) fn check_sizes(key: &[u8], value: &[u8], limits: &Limits) -> Result<(), Status> {
    limits.check_pair(key.len(), value.len()).map_err(|_| error::too_large())
}

/// Converts an etcd delete request to a single-key delete or a range delete.
pub(super) fn delete(delete: &DeleteRangeRequest) -> Result<Op, Status> {
    let DeleteRangeRequest { key, range_end, prev_kv: return_previous } = delete.clone();
    if key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    if range_end.is_empty() {
        return Ok(Op::Delete(internal::Delete { key, condition: None, return_previous }));
    }
    let (start, end) = range(&key, &range_end).to_bounds();
    Ok(Op::DeleteRange(internal::DeleteRange { start, end, return_previous }))
}
