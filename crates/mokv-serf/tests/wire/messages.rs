//! Round-trip tests for all message types, and tests for the alternative encodings that other Serf versions may send.

use mokv_serf::wire::memberlist::{Liveness, Message, Nack, Ping, Source, StreamMessage, Versions};
use mokv_serf::wire::serf::{self, Tags, decode_tags, encode_tags};
use mokv_serf::wire::{Codec, DecodeError, Side, Text};
use proptest::prelude::*;

use crate::wire::strategies::{message, serf_message, tags};

proptest! {
    #[test]
    fn memberlist_messages_round_trip(message in message()) {
        prop_assert_eq!(Message::decode(&message.encode()), Ok(message));
    }

    #[test]
    fn serf_messages_round_trip(message in serf_message()) {
        prop_assert_eq!(serf::Message::decode(&message.encode()), Ok(message));
    }

    #[test]
    fn tags_round_trip(tags in tags()) {
        prop_assert_eq!(decode_tags(&encode_tags(&tags)), Ok(tags));
    }

    /// A truncated Serf message must fail to decode instead of being mistaken for a shorter message.
    #[test]
    fn truncated_serf_message_is_rejected(message in serf_message(), at in any::<prop::sample::Index>()) {
        let bytes = message.encode();
        let beginning = &bytes[..at.index(bytes.len())];
        // Skip relay messages, because their payload has no length prefix and truncation cannot be detected.
        if !matches!(message, serf::Message::Relay(_)) {
            prop_assert_eq!(serf::Message::decode(beginning), Err(DecodeError::Truncated));
        }
    }
}

#[test]
fn tag_encoding_matches_serf() {
    let tags = Tags::from([("role".into(), "web".into())]);
    assert_eq!(encode_tags(&tags), b"\xff\x81\xa4role\xa3web".as_slice());
    assert_eq!(encode_tags(&Tags::new()), b"\xff\x80".as_slice());
    assert_eq!(decode_tags(b""), Ok(Tags::new()));
    assert_eq!(decode_tags(b"web"), Ok(tags), "protocol 2 metadata should decode as the role tag");
    assert_eq!(decode_tags(b"\xff\x81\xa4role"), Err(DecodeError::Truncated));
}

#[test]
fn alternative_field_encodings_are_accepted() {
    let expected = Ok(Message::Nack(Nack { seq_no: 21 }));
    let forms: [&[u8]; 9] = [
        b"\x15",
        b"\xcc\x15",
        b"\xcd\0\x15",
        b"\xce\0\0\0\x15",
        b"\xcf\0\0\0\0\0\0\0\x15",
        b"\xd0\x15",
        b"\xd1\0\x15",
        b"\xd2\0\0\0\x15",
        b"\xd3\0\0\0\0\0\0\0\x15",
    ];
    for form in forms {
        assert_eq!(Message::decode(&[b"\x0b\x81\xa5SeqNo", form].concat()), expected);
        // Keys may be encoded as `str8` or `bin8`, and unknown keys are skipped regardless of their value's type.
        assert_eq!(Message::decode(&[b"\x0b\x81\xd9\x05SeqNo", form].concat()), expected);
        assert_eq!(Message::decode(&[b"\x0b\x81\xc4\x05SeqNo", form].concat()), expected);
        let unknown = b"\x93\x81\xa1a\xcb\0\0\0\0\0\0\0\0\xd6\x01abcd\xc7\x02\x01ab";
        assert_eq!(Message::decode(&[b"\x0b\x82\xa3New".as_slice(), unknown, b"\xa5SeqNo", form].concat()), expected);
    }
    assert_eq!(Message::decode(b"\x0b\x81\xa5SeqNo\xff"), Err(DecodeError::OutOfRange));
    assert_eq!(Message::decode(b"\x0b\x81\xa5SeqNo\xcf\0\0\0\x01\0\0\0\0"), Err(DecodeError::OutOfRange));
    let wrong = DecodeError::Unexpected { found: 0xa1, wanted: "a number" };
    assert_eq!(Message::decode(b"\x0b\x81\xa5SeqNo\xa1a"), Err(wrong));
}

#[test]
fn addresses_and_versions_are_normalised() {
    let alive = |addr: &[u8], versions: &[u8]| {
        let message = [b"\x04\x83\xa4Addr".as_slice(), addr, b"\xa4Node\xa1b\xa3Vsn", versions].concat();
        Message::decode(&message).map(|message| match message {
            Message::Alive(alive) => (alive.addr.to_string(), alive.versions),
            other => panic!("{other:?}"),
        })
    };
    let ours = b"\xa6\x01\x05\x02\x02\x05\x05";
    let mapped = b"\xb0\0\0\0\0\0\0\0\0\0\0\xff\xff\x7f\0\0\x02";
    let expected = Ok(("127.0.0.2".to_owned(), Some(Versions::OURS)));
    assert_eq!(alive(b"\xa4\x7f\0\0\x02", ours), expected);
    assert_eq!(alive(mapped, ours), expected);
    assert_eq!(alive(b"\x94\x7f\0\0\x02", ours), expected, "an array of integers");
    assert_eq!(alive(b"\xc4\x04\x7f\0\0\x02", b"\x96\x01\x05\x02\x02\x05\x05"), expected);
    assert_eq!(alive(b"\xa4\x7f\0\0\x02", b"\xc0"), Ok(("127.0.0.2".to_owned(), None)));
    assert_eq!(alive(b"\xa4\x7f\0\0\x02", b"\xa3\x01\x05\x02"), Ok(("127.0.0.2".to_owned(), None)));
    assert_eq!(alive(b"\xc0", ours), Err(DecodeError::Address(0)));
    assert_eq!(alive(b"\xa3\x7f\0\0", ours), Err(DecodeError::Address(3)));
}

#[test]
fn invalid_utf8_is_preserved() {
    let join = b"\x01\x82\xa5LTime\x01\xa4Node\xa3a\xff\xfe";
    let message = serf::Message::decode(join).expect("a message");
    assert_eq!(message.encode(), join.as_slice());
    let serf::Message::Join(intent) = message else { panic!("{message:?}") };
    assert_eq!((intent.node.as_bytes(), intent.node.as_str()), (b"a\xff\xfe".as_slice(), None));
}

#[test]
fn empty_source_fields_are_omitted() {
    let ping = |source| Message::Ping(Ping { seq_no: 1, node: "b".into(), source });
    let silent = ping(Source::default());
    assert_eq!(silent.encode(), b"\x00\x82\xa4Node\xa1b\xa5SeqNo\x01".as_slice());
    assert_eq!(Message::decode(&silent.encode()), Ok(silent));
    let named = ping(Source { node: "a".into(), ..Source::default() });
    assert_eq!(named.encode(), b"\x00\x83\xa4Node\xa1b\xa5SeqNo\x01\xaaSourceNode\xa1a".as_slice());
}

#[test]
fn missing_fields_default_to_zero() {
    assert_eq!(Message::decode(b"\x0b\x80"), Ok(Message::Nack(Nack { seq_no: 0 })));
    assert_eq!(Message::decode(b"\x0b\xc0"), Ok(Message::Nack(Nack { seq_no: 0 })));
    let empty = serf::Message::PushPull(serf::PushPull::default());
    assert_eq!(serf::Message::decode(b"\x02\x80"), Ok(empty));
    let mut decoder = Codec::default().stream(Side::Acceptor);
    decoder.push(b"\x06\x81\xa5Nodes\x01\x81\xa4Addr\xa4\x7f\0\0\x02");
    let Ok(Some(StreamMessage::PushPull(state))) = decoder.next() else { panic!("no state") };
    let node = &state.nodes[0];
    assert_eq!((state.join, &node.name, node.port, node.state), (false, &Text::default(), 0, Liveness::Alive));
}

#[test]
fn query_with_unknown_filter_still_decodes() {
    let query = b"\x04\x82\xa4Addr\xa4\x7f\0\0\x02\xa7Filters\x93\xa3\x07ab\xa0\xa2\0\xa1";
    let Ok(serf::Message::Query(query)) = serf::Message::decode(query) else { panic!("no query") };
    let unknown = |bytes: &'static [u8]| serf::Filter::Unknown(bytes.into());
    assert_eq!(query.filters, [unknown(b"\x07ab"), unknown(b""), unknown(b"\0\xa1")]);
}
