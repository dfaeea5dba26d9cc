//! Tests that the decoder rejects malformed version vectors and varints.

use crate::versions::codec::{Malformed, Reader};

#[test]
fn version_vector_decoding_rejects_repeated_uuid() {
    let group = |uuid, epoch| [&[uuid; 16][..], &[1, epoch, 1]].concat();
    let vector = |second| [vec![2], group(1, 1), group(second, 2)].concat();
    assert!(Reader::new(&vector(2)).read_version_vector().is_ok());
    assert_eq!(Reader::new(&vector(1)).read_version_vector(), Err(Malformed));
}

#[test]
fn varint_decoding_rejects_overflow() {
    let read = |last| Reader::new(&[&[0xff; 9][..], &[last]].concat()).read_varint();
    assert_eq!([1, 2].map(read), [Ok(u64::MAX), Err(Malformed)]);
}
