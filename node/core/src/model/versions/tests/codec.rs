//! Tests that the decoder refuses malformed version vectors and varints.

use crate::model::versions::codec::{Malformed, Reader};

#[test]
fn the_epochs_of_a_directory_are_in_one_group() {
    let group = |uuid, epoch| [&[uuid; 16][..], &[1, epoch, 1]].concat();
    let vector = |second| [vec![2], group(1, 1), group(second, 2)].concat();
    assert!(Reader::new(&vector(2)).version_vector().is_ok());
    assert_eq!(Reader::new(&vector(1)).version_vector(), Err(Malformed));
}

#[test]
fn the_tenth_byte_of_a_varint_has_one_bit() {
    let read = |last| Reader::new(&[&[0xff; 9][..], &[last]].concat()).varint();
    assert_eq!([1, 2].map(read), [Ok(u64::MAX), Err(Malformed)]);
}
