//! Property tests of the codec, with random messages and random bytes.

use proptest::prelude::*;

use super::*;

fn any_kind() -> impl Strategy<Value = u16> {
    prop_oneof![1_u16..=9, 101_u16..=109, any::<u16>()]
}

fn any_bytes(max: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..max).prop_map(Bytes::from)
}

fn any_write() -> impl Strategy<Value = WriteRequest> {
    (
        (".{0,20}", any_bytes(300), prop::option::of(any_bytes(3000))),
        prop::option::of(any_bytes(300)),
        any::<(Option<u8>, Option<u8>, Option<bool>, bool, Option<u64>, u32)>(),
        (any_bytes(17), 0_usize..3),
        (0_usize..3, prop::option::of(any::<u64>())),
    )
        .prop_map(
            |(
                (bucket, key, value),
                context,
                (w, pw, sloppy, retry, ttl_ms, timeout_ms),
                id,
                (update, if_version),
            )| {
                WriteRequest {
                    restore: None,
                    sites: None,
                    sort: None,
                    resent: false,
                    blind: retry,
                    content_type: ttl_ms.map(|n| format!("text/x-{n}").parse().unwrap()),
                    bucket,
                    key,
                    value,
                    context,
                    w,
                    pw,
                    sloppy,
                    op_id: id.0,
                    retry,
                    issued_ms: 0,
                    ttl_ms,
                    expires_at_ms: ttl_ms,
                    condition: [Condition::None, Condition::IfMatch, Condition::IfAbsent][id.1],
                    update: [UpdateKind::Set, UpdateKind::Increment, UpdateKind::Append][update],
                    if_version,
                    timeout_ms,
                    basis: None,
                    guard: None,
                }
            },
        )
}

fn any_get_reply() -> impl Strategy<Value = GetReply> {
    let version = (".{0,40}", prop::option::of(any_bytes(300)), any::<(bool, u64)>());
    (
        prop::collection::vec(version, 0..5),
        prop::option::of(any_bytes(300)),
        any::<(u8, u8, u8, Option<u64>)>(),
    )
        .prop_map(|(siblings, context, (contacted, responded, fallbacks, version))| GetReply {
            siblings: siblings
                .into_iter()
                .map(|(dot, value, (tombstone, written_at_ms))| Version {
                    dot,
                    value,
                    tombstone,
                    written_at_ms,
                    expires_at_ms: tombstone.then_some(written_at_ms),
                    content_type: (written_at_ms % 2 == 0).then(|| "image/png".parse().unwrap()),
                    ..Version::default()
                })
                .collect(),
            context,
            contacted,
            responded,
            fallbacks,
            replicas: None,
            version,
            background_share: None,
            digest: None,
        })
}

proptest! {
    #[test]
    fn write_request_round_trips(write in any_write(), id in any::<u64>()) {
        let request = Request::Put(write);
        let mut out = BytesMut::new();
        request.append_to(&mut out, id).unwrap();
        let mut reader = FrameReader::new();
        reader.push_bytes(out.freeze());
        let frame = reader.next_frame().unwrap().unwrap();
        prop_assert_eq!(frame.id, id);
        prop_assert_eq!(Request::decode(frame.kind, &frame.body).unwrap(), request);
    }

    #[test]
    fn get_response_round_trips(got in any_get_reply()) {
        let response = Response::Got(got);
        let encoded = response_bytes(&response);
        prop_assert_eq!(Response::decode(response.kind(), &encoded[16..]).unwrap(), response);
    }

    #[test]
    fn decoding_random_bodies_never_panics(
        kind in any_kind(),
        body in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        let _ = Request::decode(kind, &body);
        let _ = Response::decode(kind, &body);
        let _ = decode_body::<Hello>(&body);
        let _ = decode_body::<HelloReply>(&body);
    }

    #[test]
    fn decoding_truncated_or_corrupt_bodies_never_panics(
        which in any::<prop::sample::Index>(),
        cut in any::<prop::sample::Index>(),
        flip in any::<(prop::sample::Index, u8)>(),
    ) {
        let all: Vec<(u16, Bytes)> = requests()
            .iter()
            .map(|(request, _)| (request.kind(), request_bytes(request)))
            .chain(responses().iter().map(|(response, _)| (response.kind(), response_bytes(response))))
            .collect();
        let (kind, encoded) = which.get(&all);
        let body = &encoded[16..];
        let cut = cut.index(body.len());
        prop_assert!(Request::decode(*kind, &body[..cut]).is_err());
        prop_assert!(Response::decode(*kind, &body[..cut]).is_err());
        let mut corrupt = body.to_vec();
        let at = flip.0.index(corrupt.len());
        corrupt[at] ^= flip.1;
        let _ = Request::decode(*kind, &corrupt);
        let _ = Response::decode(*kind, &corrupt);
    }
}
