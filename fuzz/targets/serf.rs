//! Fuzzes Serf's datagrams, streams and messages.

#![no_main]

use mokv_serf::wire::{Codec, Side, serf};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let codec = Codec::default();
    drop(codec.open(data));
    drop(serf::Message::decode(data));
    drop(serf::decode_tags(data));
    let mut stream = codec.stream(Side::Initiator);
    for piece in data.chunks(97) {
        stream.push(piece);
        while let Ok(Some(_)) = stream.next() {}
    }
});
