//! Joins the small HTTP/2 DATA frames that a client sends in a row on one stream.
//!
//! Go clients send one frame per message, and may send thousands of messages at once. `h2` closes a connection once a
//! few thousand small frames are unread, and hyper has no option to raise that limit. Joined frames do not count
//! towards it.

use super::FRAME_HEAD_BYTES;
use super::authority::PREFACE;

/// `h2` counts a frame as small if its payload has fewer bytes than this.
const SMALL_BYTES: usize = 256;

/// The largest payload that every HTTP/2 server accepts.
const JOINED_BYTES_MAX: usize = 16 << 10;

/// The type and flags bytes of a DATA frame without flags. Such a frame has no padding and does not end its stream.
const PLAIN_DATA: [u8; 2] = [0, 0];

/// The header of a frame (RFC 9113, section 4.1).
#[derive(Debug, Clone, Copy, Default)]
struct Head([u8; FRAME_HEAD_BYTES]);

impl Head {
    fn payload_bytes(self) -> usize {
        u32::from_be_bytes([0, self.0[0], self.0[1], self.0[2]]) as usize
    }

    /// Returns the header for this frame and `next` joined into one, or `None` if they cannot be joined.
    fn joined_with(mut self, next: Self) -> Option<Self> {
        let bytes = self.payload_bytes() + next.payload_bytes();
        let is_same_data = self.0[3..5] == PLAIN_DATA && self.0[3..] == next.0[3..];
        let fits = (1..SMALL_BYTES).contains(&next.payload_bytes()) && bytes <= JOINED_BYTES_MAX;
        self.0[..3].copy_from_slice(&(bytes as u32).to_be_bytes()[1..]);
        (is_same_data && fits).then_some(self)
    }
}

/// Tracks the frame boundaries of one connection. It must see every byte, starting with the preface.
#[derive(Debug)]
pub(super) struct SmallFrames {
    /// Number of bytes until the next header begins.
    passing: usize,
    /// Buffer for a frame header that spans several reads, and the number of bytes in it.
    split: (Head, usize),
}

impl SmallFrames {
    pub(super) fn new() -> Self {
        Self { passing: PREFACE.len(), split: Default::default() }
    }

    /// Joins adjacent small frames in `data`, in place, and returns the new length. Frames of different reads are not
    /// joined.
    pub(super) fn join(&mut self, data: &mut [u8]) -> usize {
        let mut read = self.pass_split_head(data);
        let mut written = read;
        let mut previous: Option<(usize, Head)> = None;
        loop {
            let passed = self.passing.min(data.len() - read);
            self.passing -= passed;
            keep(data, &mut read, &mut written, passed);
            let Some(head) = data[read..].first_chunk().copied().map(Head) else { break };
            self.passing = head.payload_bytes();
            match previous.and_then(|(at, previous)| Some((at, previous.joined_with(head)?))) {
                Some((at, joined)) => {
                    data[at..at + FRAME_HEAD_BYTES].copy_from_slice(&joined.0);
                    previous = Some((at, joined));
                    read += FRAME_HEAD_BYTES;
                }
                None => {
                    previous = Some((written, head));
                    keep(data, &mut read, &mut written, FRAME_HEAD_BYTES);
                }
            }
        }
        let rest = self.remember_head(&data[read..]);
        keep(data, &mut read, &mut written, rest);
        written
    }

    /// Returns how many bytes of `data` belong to a header that began in an earlier read.
    fn pass_split_head(&mut self, data: &[u8]) -> usize {
        if self.split.1 == 0 { 0 } else { self.remember_head(data) }
    }

    /// Copies the start of `data` into the buffer for an incomplete header. Returns the number of bytes copied.
    fn remember_head(&mut self, data: &[u8]) -> usize {
        let (head, arrived) = &mut self.split;
        let taken = data.len().min(FRAME_HEAD_BYTES - *arrived);
        head.0[*arrived..][..taken].copy_from_slice(&data[..taken]);
        *arrived += taken;
        if *arrived == FRAME_HEAD_BYTES {
            (self.passing, *arrived) = (head.payload_bytes(), 0);
        }
        taken
    }
}

/// Moves `count` bytes from the position `read` to `written`, and advances both.
fn keep(data: &mut [u8], read: &mut usize, written: &mut usize, count: usize) {
    if read != written {
        data.copy_within(*read..*read + count, *written);
    }
    *read += count;
    *written += count;
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;
    use proptest::prelude::*;

    use super::*;

    /// Type, flags, stream and payload.
    type Frame = (u8, u8, u8, Vec<u8>);

    fn encode(frames: &[Frame]) -> Vec<u8> {
        let mut bytes = PREFACE.to_vec();
        for (kind, flags, stream, payload) in frames {
            bytes.extend(&(payload.len() as u32).to_be_bytes()[1..]);
            bytes.extend([*kind, *flags, 0, 0, 0, *stream]);
            bytes.extend(payload);
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Vec<Frame> {
        let (mut rest, mut frames) = (bytes.strip_prefix(PREFACE).expect("the preface"), Vec::new());
        while !rest.is_empty() {
            let (head, after) = rest.split_first_chunk().expect("a whole header");
            let (payload, after) = after.split_at(Head(*head).payload_bytes());
            frames.push((head[3], head[4], head[8], payload.to_vec()));
            rest = after;
        }
        frames
    }

    /// Passes `frames` through the joiner in reads of the given sizes, and returns the resulting frames.
    fn joined(frames: &[Frame], reads: &[usize]) -> Vec<Frame> {
        let (mut input, mut output, mut joiner) = (encode(frames), Vec::new(), SmallFrames::new());
        let (mut rest, mut reads) = (&mut input[..], reads.iter().cycle());
        while !rest.is_empty() {
            let size = rest.len().min(*reads.next().expect("a size"));
            let read = rest.split_off_mut(..size).expect("enough bytes");
            let length = joiner.join(read);
            output.extend(&read[..length]);
        }
        decode(&output)
    }

    /// Merges all adjacent plain DATA frames of a stream, so that equivalent frame lists compare equal.
    fn meaning(frames: Vec<Frame>) -> Vec<Frame> {
        let join = |mut first: Frame, next: Frame| {
            if (first.0, first.1, next.0, next.1, next.2) != (0, 0, 0, 0, first.2) {
                return Err((first, next));
            }
            first.3.extend(next.3);
            Ok(first)
        };
        frames.into_iter().coalesce(join).collect()
    }

    #[test]
    fn a_burst_becomes_a_few_frames_that_every_server_accepts() {
        let sizes: Vec<_> =
            joined(&vec![(0, 0, 1, vec![7; 16]); 2500], &[usize::MAX]).iter().map(|frame| frame.3.len()).collect();
        assert_eq!(sizes, [16384, 16384, 7232]);
    }

    fn frame() -> impl Strategy<Value = Frame> {
        let mostly_zero = || prop_oneof![4 => Just(0), 1 => 0..10_u8];
        let payload = prop_oneof![9 => 0..20_usize, 1 => 250..260_usize]
            .prop_flat_map(|size| prop::collection::vec(0..2_u8, size));
        (mostly_zero(), mostly_zero(), prop_oneof![4 => Just(1), 1 => Just(3)], payload)
    }

    proptest! {
        #[test]
        fn joining_changes_no_stream(
            frames in prop::collection::vec(frame(), 0..60),
            reads in prop::collection::vec(prop_oneof![1..12_usize, 1..400_usize], 1..8),
        ) {
            prop_assert_eq!(meaning(joined(&frames, &reads)), meaning(frames));
        }
    }
}
