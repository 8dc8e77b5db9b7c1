//! Replies, and their encoding in both versions of the protocol.

use std::fmt::Write;

use bytes::{Bytes, BytesMut};
use mokv_base::types::error::RequestError;
use mokv_node::{CallError, Missing};
use tonic::Status;

/// Maximum number of bytes that the encoding adds to the content of a reply.
const FRAMING_BYTES: usize = 32;

/// The version of the protocol, which a client selects with `HELLO`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Protocol {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Reply {
    Status(Bytes),
    /// An error message. Its first word is the error code, such as `ERR`.
    Error(String),
    /// An error that goes to the audit log.
    Denied(String),
    Integer(i64),
    Bulk(Bytes),
    Null,
    /// What `EXEC` returns after a watched key has changed.
    NullArray,
    Array(Vec<Self>),
    /// Keys and values, alternating.
    Map(Vec<Self>),
    Push(Vec<Self>),
    /// Several replies to one command, such as the confirmations of `SUBSCRIBE`.
    Several(Vec<Self>),
}

pub(super) const OK: Reply = Reply::status("OK");

impl Reply {
    /// Returns whether this error says that the node lacked memory. It checks the text, because a script can pass it on.
    pub(super) fn is_refusal_for_memory(&self) -> bool {
        matches!(self, Self::Error(text) if text.contains("has no memory left for"))
    }

    pub(super) const fn status(text: &'static str) -> Self {
        Self::Status(Bytes::from_static(text.as_bytes()))
    }

    pub(super) fn error(text: impl Into<String>) -> Self {
        Self::Error(text.into())
    }

    pub(super) fn text(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into())
    }

    pub(super) fn number(number: impl TryInto<i64>) -> Self {
        Self::Integer(number.try_into().unwrap_or(i64::MAX))
    }

    /// Returns an upper bound for the size of the encoded reply.
    pub(super) fn bytes(&self) -> usize {
        let content = match self {
            Self::Status(text) | Self::Bulk(text) => text.len(),
            Self::Error(text) | Self::Denied(text) => text.len(),
            Self::Array(elements) | Self::Map(elements) | Self::Push(elements) | Self::Several(elements) => {
                elements.iter().map(Self::bytes).sum()
            }
            Self::Integer(_) | Self::Null | Self::NullArray => 0,
        };
        FRAMING_BYTES + content
    }

    pub(super) fn encode(&self, protocol: Protocol, output: &mut BytesMut) {
        let is_resp3 = protocol == Protocol::Resp3;
        match self {
            Self::Status(text) => put_line(output, b'+', text),
            Self::Error(text) | Self::Denied(text) => put_line(output, b'-', text.as_bytes()),
            Self::Integer(number) => put_number(output, ':', *number),
            Self::Bulk(text) => {
                put_number(output, '$', text.len());
                output.extend_from_slice(text);
                output.extend_from_slice(b"\r\n");
            }
            Self::Null | Self::NullArray if is_resp3 => output.extend_from_slice(b"_\r\n"),
            Self::Several(replies) => replies.iter().for_each(|reply| reply.encode(protocol, output)),
            Self::Null => output.extend_from_slice(b"$-1\r\n"),
            Self::NullArray => output.extend_from_slice(b"*-1\r\n"),
            Self::Array(elements) | Self::Map(elements) | Self::Push(elements) => {
                match self {
                    Self::Map(_) if is_resp3 => put_number(output, '%', elements.len() / 2),
                    Self::Push(_) if is_resp3 => put_number(output, '>', elements.len()),
                    _ => put_number(output, '*', elements.len()),
                }
                elements.iter().for_each(|element| element.encode(protocol, output));
            }
        }
    }
}

fn put_number(output: &mut BytesMut, kind: char, number: impl std::fmt::Display) {
    // Writing to a buffer cannot fail.
    let _ = write!(output, "{kind}{number}\r\n");
}

/// Replaces line breaks with spaces, because `text` may quote what a client sent.
fn put_line(output: &mut BytesMut, kind: u8, text: &[u8]) {
    output.extend_from_slice(&[kind]);
    let start = output.len();
    output.extend_from_slice(text);
    output[start..].iter_mut().filter(|byte| matches!(byte, b'\r' | b'\n')).for_each(|byte| *byte = b' ');
    output.extend_from_slice(b"\r\n");
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Null, Self::Bulk)
    }
}

impl From<bool> for Reply {
    fn from(is_true: bool) -> Self {
        Self::Integer(is_true.into())
    }
}

impl From<RequestError> for Reply {
    fn from(error: RequestError) -> Self {
        use RequestError as E;
        Self::Error(match &error {
            E::Unauthenticated(_) => return Self::Denied(format!("NOAUTH {error}")),
            E::PermissionDenied(_) => return Self::Denied(format!("NOPERM {error}")),
            // Use `LOADING` only if nothing was written, because clients retry the command automatically.
            E::NoLeader { .. } | E::Unavailable { .. } | E::ReadTimeout { .. } | E::RevisionNotReached { .. } => {
                format!("LOADING nothing was written: {error}")
            }
            E::OutcomeUnknown { reason } => {
                format!("OUTCOME_UNKNOWN read the key to see whether it was written: {reason}")
            }
            E::DiskFull => format!("MISCONF {error}"),
            E::QuotaExceeded { .. } | E::PrefixFull(_) => format!("OOM {error}"),
            E::Rejected(_) | E::Refused(_) | E::NotFound(_) | E::Invalid(_) => {
                format!("ERR {}", Status::from(error.clone()).message())
            }
        })
    }
}

impl From<CallError> for Reply {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Request(error) => error.into(),
            CallError::Unauthenticated { missing, reason } => {
                let advice = match missing {
                    Missing::Tls => "Connect with rediss:// or redis-cli --tls",
                    Missing::Certificate => "Connect with a valid client certificate",
                    Missing::Token | Missing::Login => "Send AUTH, or connect with a valid client certificate",
                };
                Self::Denied(format!("NOAUTH {advice} ({reason})"))
            }
            CallError::TooManyCalls | CallError::TooManyRequests | CallError::Stopping => {
                RequestError::Unavailable { reason: error.to_string() }.into()
            }
            error => Self::Error(format!("ERR {error}")),
        }
    }
}

/// Why a command did not succeed.
#[derive(Debug)]
pub(super) enum Failure {
    /// An ordinary command error. As in Redis, it does not undo the earlier commands of a transaction or script.
    Command(Reply),
    /// A missing permission or an exceeded limit. It undoes the whole transaction or script.
    Abort(Reply),
    /// A script is too slow for the current queue, and must run again in the next one.
    Slow,
}

impl Failure {
    pub(super) fn error(reason: impl std::fmt::Display) -> Self {
        Self::Command(Reply::Error(format!("ERR {reason}")))
    }

    pub(super) fn abort(reason: impl std::fmt::Display) -> Self {
        Self::Abort(Reply::Error(format!("ERR {reason}")))
    }

    pub(super) fn syntax() -> Self {
        Self::error("syntax error")
    }

    pub(super) fn arity(name: &str) -> Self {
        Self::error(format_args!("wrong number of arguments for '{name}' command"))
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Self::Abort(error.into())
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self::Abort(error.into())
    }
}

impl From<Failure> for Reply {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Command(reply) | Failure::Abort(reply) => reply,
            Failure::Slow => Self::error("ERR the script needs too much time or memory"),
        }
    }
}

/// The result of a command.
pub(super) type Answer<T = Reply> = Result<T, Failure>;
