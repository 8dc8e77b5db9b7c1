//! Message compression, compatible with memberlist's `util.go`.
//!
//! A compressed message is a struct that holds an algorithm ID and the compressed bytes. The only algorithm is the LZW
//! variant used by Go and GIF, with LSB-first bit order, 8-bit literals and codes of 9 to 12 bits.

use std::borrow::Cow;

use bytes::Bytes;
use weezl::{BitOrder, LzwStatus};

use super::error::OpenError;
use super::memberlist::codec::{COMPRESSED, struct_reader};
use super::msgpack::{DecodeError, Writer};

const LZW: u8 = 0;
const LITERAL_BITS: u8 = 8;

/// Number of bytes to decompress between checks of the output size limit.
const CHUNK_BYTES: usize = 4096;

/// Compresses `bytes` into a message of type `COMPRESSED`. The result can be larger than the input.
pub(super) fn compress(bytes: &[u8]) -> Bytes {
    let compressed = weezl::encode::Encoder::new(BitOrder::Lsb, LITERAL_BITS)
        .encode(bytes)
        .expect("LZW encoding with 8-bit literals cannot fail");
    Writer::new(COMPRESSED).map(2).key("Algo").uint(LZW).key("Buf").bytes(&compressed).finish()
}

/// Decompresses a message whose type byte has been removed. Returns the decompressed data and the number of input bytes
/// consumed. Fails if the compressed or decompressed data exceeds `bytes_max`.
pub(super) fn decompress(body: &[u8], bytes_max: usize) -> Result<(Vec<u8>, usize), OpenError> {
    let (mut algorithm, mut compressed) = (0, Cow::Borrowed(&[][..]));
    let mut reader = struct_reader(body);
    reader.fields(|key, reader| {
        match key {
            b"Algo" => algorithm = reader.uint()?,
            b"Buf" => compressed = reader.bytes(bytes_max)?,
            _ => reader.skip()?,
        }
        Ok(())
    })?;
    if algorithm != LZW {
        return Err(OpenError::Compression);
    }
    Ok((decode_lzw(&compressed, bytes_max)?, reader.position()))
}

fn decode_lzw(mut compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, OpenError> {
    let mut decoder = weezl::decode::Decoder::new(BitOrder::Lsb, LITERAL_BITS);
    let (mut bytes, mut chunk) = (Vec::new(), [0; CHUNK_BYTES]);
    loop {
        let step = decoder.decode_bytes(compressed, &mut chunk);
        compressed = &compressed[step.consumed_in..];
        bytes.extend_from_slice(&chunk[..step.consumed_out]);
        if bytes.len() > bytes_max {
            return Err(DecodeError::TooLarge.into());
        }
        match step.status {
            Ok(LzwStatus::Done) => return Ok(bytes),
            Ok(LzwStatus::Ok) if step.consumed_in + step.consumed_out > 0 => {}
            // Reject the LZW data, because it lacks an end code or contains an invalid code.
            Ok(_) | Err(_) => return Err(OpenError::Compression),
        }
    }
}
