//! The header of an HTTP/2 frame (RFC 9113, section 4.1).

use bytes::{Buf, BufMut};

/// Size of the header of an HTTP/2 frame.
pub(super) const FRAME_HEAD_BYTES: usize = 9;

#[derive(Clone, Copy)]
pub(super) struct FrameHead {
    /// Size of the payload in bytes.
    pub(super) payload: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

impl FrameHead {
    /// Parses the header at the start of `from`. Returns `None` if it is incomplete.
    pub(super) fn read(mut from: &[u8]) -> Option<Self> {
        if from.len() < FRAME_HEAD_BYTES {
            return None;
        }
        let payload = (usize::from(from.get_u8()) << 16) + usize::from(from.get_u16());
        Some(Self { payload, kind: from.get_u8(), flags: from.get_u8(), stream: from.get_u32() })
    }

    pub(super) fn write(self, output: &mut impl BufMut) {
        output.put_uint(self.payload as u64, 3);
        output.put_u8(self.kind);
        output.put_u8(self.flags);
        output.put_u32(self.stream);
    }
}
