//! Golden-byte tests of document patches and conflicts, restores and write guards.

use quorate_wire::{
    Conflicts, Mode, Restore, RestoredSibling, UpdateKind, Version, WriteGuard, WriteRequest,
};

#[test]
fn document_mode_and_conflicts_match_golden_bytes() {
    let encoded = rmp_serde::to_vec_named(&(Mode::Document, UpdateKind::Patch)).unwrap();
    assert_eq!(encoded, b"\x92\xa8document\xa5patch");
    let version = Version {
        conflicts: Conflicts::from([("/a".to_owned(), vec!["1.10".into()])]),
        ..Version::default()
    };
    let bytes = rmp_serde::to_vec_named(&version).unwrap();
    assert!(bytes.ends_with(b"\xa9conflicts\x81\xa2/a\x91\xc4\x041.10"));
    assert_eq!(rmp_serde::from_slice::<Version>(&bytes).unwrap(), version);
}

#[test]
fn restore_matches_golden_bytes() {
    let restore = Restore {
        began_ms: Some(2),
        siblings: vec![RestoredSibling::default()],
        conflicts: Conflicts::from([("/a".to_owned(), vec!["3".into()])]),
    };
    let bytes = b"\x83\xa8began_ms\x02\xa8siblings\x91\x83\xa5value\xc4\x00\
        \xadexpires_at_ms\xc0\xaccontent_type\xc0\xa9conflicts\x81\xa2/a\x91\xc4\x013";
    assert_eq!(rmp_serde::to_vec_named(&restore).unwrap(), bytes);
}

#[test]
fn write_guard_field_is_last() {
    let write =
        WriteRequest { guard: Some(WriteGuard::BulkLoadTicket(7)), ..WriteRequest::default() };
    let bytes = rmp_serde::to_vec_named(&write).unwrap();
    assert!(bytes.ends_with(b"\xa5guard\x81\xabload_ticket\x07"));
}

#[test]
fn write_basis_field_matches_golden_bytes() {
    let write = WriteRequest {
        basis: Some(quorate_wire::WriteBasis::MissingKey),
        ..WriteRequest::default()
    };
    let bytes = rmp_serde::to_vec_named(&write).unwrap();
    assert!(bytes.ends_with(b"\xa5basis\xabmissing_key"));
}
