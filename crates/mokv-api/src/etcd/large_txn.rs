//! Serves a read-only transaction whose response is too large to be built all at once.
//!
//! First evaluates the comparisons, opens a view of the store at the same revision, and builds a response in which all
//! ranges are empty. Then streams each range from that view, as for a large `Range` request.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use mokv_node::{Gate, HeldView, Named};
use mokv_proto::etcd::etcdserverpb::request_op::Request as Asked;
use mokv_proto::etcd::etcdserverpb::response_op::Response as Answered;
use mokv_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use mokv_proto::internal::Txn;
use prost::encoding::{DecodeContext, WireType, encode_key, encode_varint, encoded_len_varint, key_len, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;

use super::past::PastReads;
use super::range::{Pieces, RangeSurvey, collect, reserve};
use super::walk::{Walk, needs_sorting};
use super::{Etcd, fresh_keys, range, txn};
use crate::call::outgoing::{Large, Responses};

/// Protobuf field number of `TxnResponse.responses`.
const RESPONSES: u32 = 3;

/// Protobuf field numbers of `ResponseOp.response_range` and `ResponseOp.response_txn`.
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_TXN: u32 = 4;

/// A piece of an encoded `TxnResponse`.
#[derive(Debug)]
pub(crate) enum TxnPiece {
    Txn(TxnResponse),
    Range(RangeResponse),
    /// The tag and length of a protobuf field. The field's content follows in the next `TxnPiece` values.
    Field {
        number: u32,
        length: usize,
    },
}

impl Message for TxnPiece {
    fn encode_raw(&self, out: &mut impl BufMut) {
        match self {
            Self::Txn(txn) => txn.encode_raw(out),
            Self::Range(range) => range.encode_raw(out),
            Self::Field { number, length } => {
                encode_key(*number, WireType::LengthDelimited, out);
                encode_varint(*length as u64, out);
            }
        }
    }

    fn encoded_len(&self) -> usize {
        match self {
            Self::Txn(txn) => txn.encoded_len(),
            Self::Range(range) => range.encoded_len(),
            Self::Field { number, length } => key_len(*number) + encoded_len_varint(*length as u64),
        }
    }

    // A `TxnPiece` is only encoded, never decoded. The next two methods exist because the trait requires them.
    fn merge_field(
        &mut self,
        tag: u32,
        wire: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire, tag, from, context)
    }

    fn clear(&mut self) {
        *self = Self::Txn(TxnResponse::default());
    }
}

/// A large protobuf message, split into parts that are encoded one after another. `length` is its total encoded size.
#[derive(Default)]
struct Assembly {
    length: usize,
    parts: Vec<Responses<TxnPiece>>,
}

impl Assembly {
    /// Assembles the response to `request`. `ranges` holds the results of the range requests that specify no revision,
    /// in request order.
    fn of_txn(request: &TxnRequest, mut response: TxnResponse, ranges: &mut VecDeque<Pieces>) -> Self {
        let ops = if response.succeeded { &request.success } else { &request.failure };
        let responses = std::mem::take(&mut response.responses);
        let mut txn = Self::default();
        txn.push(TxnPiece::Txn(response));
        for (op, response) in ops.iter().zip(responses) {
            let mut one = Self::default();
            match (&op.request, response.response) {
                (Some(Asked::RequestTxn(request)), Some(Answered::ResponseTxn(response))) => {
                    one.push_field(RESPONSE_TXN, Self::of_txn(request, response, ranges));
                }
                (Some(Asked::RequestRange(request)), Some(Answered::ResponseRange(response))) => {
                    let current = if request.revision <= 0 { ranges.pop_front() } else { None };
                    let mut range = Self::default();
                    [Pieces::of(response)].into_iter().chain(current).for_each(|pieces| range.push_range(pieces));
                    one.push_field(RESPONSE_RANGE, range);
                }
                _ => {}
            }
            txn.push_field(RESPONSES, one);
        }
        txn
    }

    fn push(&mut self, piece: TxnPiece) {
        self.length += piece.encoded_len();
        self.parts.push(stream::iter([Ok(piece)]).boxed());
    }

    fn push_range(&mut self, Pieces { length, pieces }: Pieces) {
        self.length += length;
        self.parts.push(pieces.map_ok(TxnPiece::Range).boxed());
    }

    fn push_field(&mut self, number: u32, mut content: Self) {
        self.push(TxnPiece::Field { number, length: content.length });
        self.length += content.length;
        self.parts.append(&mut content.parts);
    }
}

impl Etcd {
    /// Runs a read-only transaction and returns its response in pieces. `txn` is `request` in the store's format.
    pub(super) async fn read_large_txn(
        &self,
        gate: &Gate,
        request: &TxnRequest,
        txn: &Txn,
    ) -> Result<Large<TxnPiece>, Status> {
        let mut bytes = PastReads::bytes(gate, request).await?;
        reserve(gate, bytes).await?;
        let past = PastReads::read(gate, request).await?;

        let (outcome, view) =
            gate.read_branches(fresh_keys(gate, txn::is_local(request), Named::Txn(txn)).await?, txn)?;
        let view = Arc::new(HeldView::new(self.node.clone(), view, None));
        view.guard();
        past.check(request, txn, &outcome)?;
        let header = self.header(outcome.revision);
        let frame = txn::response(request.clone(), outcome, past.responses(), header);

        let requests = current_ranges(request, &frame);
        for request in requests.iter().filter(|request| needs_sorting(request)) {
            bytes +=
                RangeSurvey::bytes_to_collect(gate, &view, range(&request.key, &request.range_end), request).await?;
            reserve(gate, bytes).await?;
        }
        let mut ranges = VecDeque::new();
        for request in requests {
            ranges.push_back(read_range(gate, &view, request).await?);
        }
        let Assembly { length, parts } = Assembly::of_txn(request, frame, &mut ranges);
        Ok(Large::Pieces { length, pieces: stream::iter(parts).flatten().boxed() })
    }
}

/// Returns the range requests in the branches that the transaction took, in order. Omits those that specify a revision.
fn current_ranges<'a>(request: &'a TxnRequest, response: &TxnResponse) -> Vec<&'a RangeRequest> {
    let ops = if response.succeeded { &request.success } else { &request.failure };
    let ranges = ops.iter().zip(&response.responses).flat_map(|(op, done)| match (&op.request, &done.response) {
        (Some(Asked::RequestRange(range)), _) if range.revision <= 0 => vec![range],
        (Some(Asked::RequestTxn(request)), Some(Answered::ResponseTxn(response))) => current_ranges(request, response),
        _ => Vec::new(),
    });
    ranges.collect()
}

/// Reads one range from `view`, and returns the response without a header.
async fn read_range(gate: &Gate, view: &Arc<HeldView>, request: &RangeRequest) -> Result<Pieces, Status> {
    let keys = range(&request.key, &request.range_end);
    if needs_sorting(request) {
        return Ok(Pieces::of(collect(gate, view, keys, request).await?));
    }
    let walk = Walk::new(keys, request);
    RangeSurvey::default().respond(gate, view.clone(), (walk.clone(), walk), None).await
}
