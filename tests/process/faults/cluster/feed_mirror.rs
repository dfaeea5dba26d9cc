//! A feed mirror converges to the bucket's state, even though nodes are killed and lose their disks.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use quorate_client::{Bytes, Change, Cursor, Error, Sink};
use quorate_harness::{DevCluster, wait_until_async, words};

#[derive(Default)]
struct MirrorTable {
    /// Each key's value, and whether the row predates the current snapshot, in which case `sweep` deletes it.
    rows: BTreeMap<Bytes, (Bytes, bool)>,
    cursor: Option<Cursor>,
    snapshots: u32,
}

struct TableSink<'a>(&'a Mutex<MirrorTable>);

#[expect(clippy::unused_async_trait_impl, reason = "a real mirror would wait for its database")]
impl Sink for TableSink<'_> {
    type Error = Error;

    async fn begin(&mut self) -> Result<(), Error> {
        let mut table = self.0.lock().unwrap();
        table.snapshots += 1;
        table.rows.values_mut().for_each(|(_, is_old)| *is_old = true);
        Ok(())
    }

    async fn apply(&mut self, changes: &[Change]) -> Result<(), Error> {
        let rows = &mut self.0.lock().unwrap().rows;
        for change in changes {
            rows.remove(&change.key);
            rows.extend(
                change
                    .siblings
                    .first()
                    .map(|only| (change.key.clone(), (only.value.clone(), false))),
            );
        }
        Ok(())
    }

    async fn sweep(&mut self) -> Result<(), Error> {
        self.0.lock().unwrap().rows.retain(|_, (_, is_old)| !*is_old);
        Ok(())
    }

    async fn save(&mut self, cursor: Option<&Cursor>) -> Result<(), Error> {
        self.0.lock().unwrap().cursor = cursor.cloned();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn feed_mirror_converges_after_kills_disk_loss_and_resync() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create rows --feed 1h"));
    let client = dev.client().await;
    let table = Mutex::new(MirrorTable::default());
    let bucket = client.bucket("rows");
    let mut expected = BTreeMap::new();
    let faults = [
        "dev node kill 1",
        "dev node start 1",
        "dev node kill 2",
        "dev node start 2",
        "bucket set rows --feed 0s",
    ];
    for (round, fault) in faults.into_iter().enumerate() {
        dev.retry(&words(fault));
        if fault.ends_with("kill 2") {
            std::fs::remove_dir_all(dev.path("node2/data")).unwrap();
        }
        for number in (0..100).filter(|number| number % (round + 1) == 0) {
            let key = Bytes::from(number.to_string());
            let value = Bytes::from(round.to_string());
            let got = bucket.get(&key).timeout(Duration::from_mins(1)).await.unwrap();
            if (number + round) % 7 == 0 {
                bucket.delete(&key).context(&got.context).await.unwrap();
                expected.remove(&key);
            } else {
                bucket.put(&key, value.clone()).context(&got.context).await.unwrap();
                expected.insert(key, (value, false));
            }
        }
        dev.retry(&words("bucket set rows --feed 1h"));
        // Each round cancels the mirror at an arbitrary point, and the next resumes from the saved cursor.
        let feed = bucket.feed().limit(30).cursor(table.lock().unwrap().cursor.as_ref());
        let mut sink = TableSink(&table);
        let is_equal = async || table.lock().unwrap().rows == expected;
        tokio::select! {
            ended = feed.mirror(&mut sink) => panic!("{ended:?}"),
            () = wait_until_async("the table equals the bucket", is_equal) => {}
        }
    }
    assert_eq!(table.lock().unwrap().snapshots, 2);
}
