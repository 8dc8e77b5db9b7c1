//! Joins the small HTTP/2 DATA frames that arrive in one read, separately for each stream.
//!
//! Go clients send one frame per message, and may send thousands of messages at once. `h2` closes a connection once a
//! few thousand small frames are unread, and hyper has no option to raise that limit. Joined frames do not count
//! towards it.

use super::authority::PREFACE;
use super::frame_head::{FRAME_HEAD_BYTES, FrameHead};

/// `h2` counts a frame as small if its payload has fewer bytes than this.
const SMALL_BYTES: usize = 256;

/// Maximum number of frames that are joined into one. The result fits into 16 KiB, which every HTTP/2 server accepts.
const JOINED_MAX: usize = (16 << 10) / SMALL_BYTES;

/// The HTTP/2 frame type DATA.
const DATA: u8 = 0x0;

/// Mask for the stream ID in a frame header. The top bit is reserved.
const STREAM_ID_BITS: u32 = u32::MAX >> 1;

/// Tracks the frame boundaries of one connection. It must see every byte, starting with the preface.
#[derive(Debug)]
pub(super) struct SmallFrames {
    /// Number of bytes until the next header begins.
    passing: usize,
    /// Buffer for a frame header that spans several reads, and the number of bytes in it.
    split: ([u8; FRAME_HEAD_BYTES], usize),
}

impl SmallFrames {
    pub(super) fn new() -> Self {
        Self { passing: PREFACE.len(), split: Default::default() }
    }

    /// Joins the small frames in `data`, in place, and returns the new length. Frames of different reads are not
    /// joined.
    pub(super) fn join(&mut self, data: &mut [u8]) -> usize {
        let mut read = self.pass_split_head(data);
        let mut written = read;
        loop {
            let passed = self.passing.min(data.len() - read);
            self.passing -= passed;
            keep(data, &mut read, &mut written, passed);
            if let Some((replaced, joined)) = join_leading(&data[read..]) {
                data[written..][..joined.len()].copy_from_slice(&joined);
                read += replaced;
                written += joined.len();
            }
            let Some(head) = FrameHead::read(&data[read..]) else { break };
            self.passing = head.payload;
            keep(data, &mut read, &mut written, FRAME_HEAD_BYTES);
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
        head[*arrived..][..taken].copy_from_slice(&data[..taken]);
        *arrived += taken;
        if let Some(head) = FrameHead::read(&head[..*arrived]) {
            (self.passing, *arrived) = (head.payload, 0);
        }
        taken
    }
}

/// Iterates over the complete small DATA frames at the start of `data`. Stops at the first frame with flags, because a
/// flag means that the frame is padded or ends its stream.
fn leading_frames(mut data: &[u8]) -> impl Iterator<Item = (FrameHead, &[u8])> {
    let is_small_data =
        |head: &FrameHead| head.kind == DATA && head.flags == 0 && (1..SMALL_BYTES).contains(&head.payload);
    std::iter::from_fn(move || {
        let head = FrameHead::read(data).filter(is_small_data)?;
        let frame = data.split_off(..FRAME_HEAD_BYTES + head.payload)?;
        Some((FrameHead { stream: head.stream & STREAM_ID_BITS, ..head }, &frame[FRAME_HEAD_BYTES..]))
    })
}

/// Joins the small DATA frames at the start of `data`. Returns the number of bytes to replace, and the joined frames to
/// put there. Returns `None` if there are fewer than two frames to join.
fn join_leading(data: &[u8]) -> Option<(usize, Vec<u8>)> {
    leading_frames(data).nth(1)?;
    let mut frames: Vec<_> = leading_frames(data).collect();
    let replaced = frames.iter().map(|(_, payload)| FRAME_HEAD_BYTES + payload.len()).sum();
    // Group the frames by stream, because clients interleave their streams. The stable sort keeps each stream's order.
    frames.sort_by_key(|(head, _)| head.stream);
    let mut joined = Vec::with_capacity(replaced);
    for group in frames.chunk_by(|a, b| a.0.stream == b.0.stream).flat_map(|stream| stream.chunks(JOINED_MAX)) {
        let payload = group.iter().map(|(head, _)| head.payload).sum();
        FrameHead { payload, ..group[0].0 }.write(&mut joined);
        group.iter().for_each(|(_, payload)| joined.extend_from_slice(payload));
    }
    Some((replaced, joined))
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
            let head = FrameHead::read(rest).expect("a whole header");
            let (payload, after) = rest[FRAME_HEAD_BYTES..].split_at(head.payload);
            frames.push((head.kind, head.flags, head.stream as u8, payload.to_vec()));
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

    /// Merges each run of plain DATA frames into one frame per stream, so that equivalent frame lists compare equal.
    fn meaning(mut frames: Vec<Frame>) -> Vec<Frame> {
        let is_plain = |frame: &Frame| (frame.0, frame.1) == (0, 0);
        frames.chunk_by_mut(|a, b| is_plain(a) && is_plain(b)).for_each(|run| run.sort_by_key(|frame| frame.2));
        let join = |mut first: Frame, next: Frame| {
            if !is_plain(&first) || !is_plain(&next) || first.2 != next.2 {
                return Err((first, next));
            }
            first.3.extend(next.3);
            Ok(first)
        };
        frames.into_iter().coalesce(join).collect()
    }

    #[test]
    fn alternating_streams_get_frames_that_every_server_accepts() {
        let burst: Vec<_> = [1, 3].repeat(100).into_iter().map(|stream| (0, 0, stream, vec![7; 255])).collect();
        let sizes: Vec<_> = joined(&burst, &[usize::MAX]).iter().map(|frame| (frame.2, frame.3.len())).collect();
        assert_eq!(sizes, [(1, 16_320), (1, 9180), (3, 16_320), (3, 9180)]);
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
