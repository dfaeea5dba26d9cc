//! Counts a response body once, however many clients without a credential receive it.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;

use crate::memory::pool::SharedBytes;

/// The charged bodies that clients without a credential are receiving. Thousands of such clients may get the
/// same static or cached bytes, which must count only once, or they would exhaust the pool.
#[derive(Default)]
pub(super) struct PublicBodies(Mutex<Vec<Weak<Bytes>>>);

impl PublicBodies {
    pub(super) fn charge_once(&self, data: Bytes, charge: impl FnOnce(Bytes) -> Bytes) -> Bytes {
        let mut bodies = self.0.lock().expect("a panic ends the process");
        bodies.retain(|body| body.strong_count() > 0);
        let is_same = |body: &Arc<Bytes>| body.as_ptr_range() == data.as_ptr_range();
        let known = bodies.iter().filter_map(Weak::upgrade).find(is_same);
        Bytes::from_owner(SharedBytes(known.unwrap_or_else(|| {
            let body = Arc::new(charge(data));
            bodies.push(Arc::downgrade(&body));
            body
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::pool::BytePool;

    #[test]
    fn public_body_counts_once_until_its_last_reader_is_done() {
        let pool = BytePool::new(100);
        let bodies = PublicBodies::default();
        let send = |data: &Bytes| {
            bodies.charge_once(data.clone(), |data| {
                pool.reserve_without_waiting(data.len()).attach_to_bytes(data)
            })
        };
        let [cached, equal] = [(); 2].map(|()| Bytes::from(vec![0; 10]));
        let [first, second, other] = [&cached, &cached, &equal].map(send);
        assert_eq!(pool.used(), 20);
        drop((first, other));
        assert_eq!(pool.used(), 10);
        drop(second);
        assert_eq!(pool.used(), 0);
    }
}
