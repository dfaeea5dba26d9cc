//! Connections whose client has not given a token.
//!
//! When there are too many connections, a new one replaces the oldest of these. So nobody without a
//! token can keep others out.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use tokio_util::sync::CancellationToken;

/// These connections, in the order in which they came.
#[derive(Clone, Debug, Default)]
pub(super) struct Strangers(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    next: u64,
    open: BTreeMap<u64, CancellationToken>,
}

/// One of them. Dropped once its client is known, or gone.
#[derive(Debug)]
pub(super) struct Stranger {
    all: Strangers,
    number: u64,
    /// Cancelled when the connection has to close for another one.
    pub(super) replaced: CancellationToken,
}

impl Strangers {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().expect("a panic ends the process")
    }

    pub(super) fn admit(&self) -> Stranger {
        let mut table = self.table();
        table.next += 1;
        let (number, replaced) = (table.next, CancellationToken::new());
        table.open.insert(number, replaced.clone());
        Stranger {
            all: self.clone(),
            number,
            replaced,
        }
    }

    /// Closes the oldest. False if there is none.
    pub(super) fn replace(&self) -> bool {
        let oldest = self.table().open.pop_first();
        oldest.is_some_and(|(_, replaced)| {
            replaced.cancel();
            true
        })
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        self.all.table().open.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_gives_way_unless_its_client_is_known() {
        let strangers = Strangers::default();
        let [known, oldest, newest] = [(); 3].map(|()| strangers.admit());
        drop(known);
        assert!(strangers.replace());
        assert!(oldest.replaced.is_cancelled() && !newest.replaced.is_cancelled());
        drop((oldest, newest));
        assert!(!strangers.replace());
    }
}
