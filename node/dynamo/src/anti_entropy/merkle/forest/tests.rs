//! Tests the Merkle tree's scans during concurrent writes, and with corruption that prevents listing keys.

use std::collections::BTreeMap;

use quorate_model::{
    limits::Limits,
    storage::{
        RecordKey, UnreadableError,
        data_dir_identity::{Identity, IncarnationHistory},
        format::{self, Record},
        gc_epochs::GcEpochs,
    },
    versions::{Actor, Dot, ModeState, OpId, Sibling, VersionSet, VersionVector},
};
use quorate_ring::{NodeUuid, Placement};
use quorate_runtime::{fixtures::ring_for, replica::PriorState};
use quorate_wire::BucketOptions;

use super::*;

const BUCKET: &str = "carts";

/// The stored records, and the key that the disk cannot read.
#[derive(Default)]
struct FakeDisk {
    records: BTreeMap<Bytes, Bytes>,
    unreadable: Option<Bytes>,
}

impl FakeDisk {
    /// Returns a page of the simulated disk, and whether more follows. The page ends before an
    /// unreadable key; the scan fails if it begins at that key.
    fn scan(
        &self,
        start: &Bytes,
        end: &Bytes,
        items_max: usize,
    ) -> Result<(Vec<(Bytes, Bytes)>, bool), UnreadableError> {
        let range = self.records.range(start.clone()..);
        let mut range = range.take_while(|(key, _)| end.is_empty() || *key < end);
        let mut items = Vec::new();
        for (key, value) in range.by_ref() {
            if items_max <= items.len() {
                return Ok((items, true));
            }
            if self.unreadable.as_ref() == Some(key) {
                if items.is_empty() {
                    let reason = "corrupt".to_owned();
                    return Err(UnreadableError { reason });
                }
                return Ok((items, true));
            }
            items.push((key.clone(), value.clone()));
        }
        Ok((items, false))
    }
}

struct ForestFixture {
    disk: FakeDisk,
    forest: MerkleForest,
    replica: Replica,
    catalogue: Catalogue,
    secret: ContextMacKey,
    last_io_id: u64,
}

fn record(n: u64) -> Record {
    let uuid = NodeUuid::new(7);
    let dot = Dot { actor: Actor { uuid, epoch: 1 }, n };
    let sibling = Sibling {
        value: Some(Bytes::from(format!("{n:0>100}"))),
        op: OpId { principal: 1, id: u128::from(n) },
        request_hash: 1,
        renewed_at_ms: 0,
        written_at_ms: 1,
        expires_at_ms: None,
        content_type: None,
    };
    let mut vector = VersionVector::new();
    vector.insert(dot);
    let parts =
        VersionSet::from_parts(ModeState::Siblings, vec![(dot, sibling)], vector, <_>::default());
    let version_set = parts.expect("the version vector covers the version");
    Record::from_version_set(version_set)
}

impl ForestFixture {
    fn new() -> Self {
        let secret = ContextMacKey::new([1; 32]);
        let identity = Identity {
            cluster: 1,
            node: MemberId::new(1),
            uuid: NodeUuid::new(7),
            boot_count: 1,
            total_starts: 1,
            lease_start: 1,
            lease_end: 1_000,
            rebuilding: false,
            incarnations: IncarnationHistory::default(),
        };
        let mut catalogue = Catalogue::with_default_bucket(3);
        let me = identity.node;
        let options = BucketOptions::default();
        catalogue.create(me, BUCKET, &options, &ring_for(3)).unwrap();
        let mut forest =
            MerkleForest::new(&secret, MemberId::new(1), (NodeUuid::new(7), 1), MerkleDepth::MIN);
        forest.restore_hash_page(&Ok(Vec::new()), false, &catalogue);
        Self {
            disk: FakeDisk::default(),
            forest,
            replica: Replica::new(identity, true, &Limits::default(), GcEpochs::default(), &secret),
            catalogue,
            secret,
            last_io_id: 0,
        }
    }

    fn record_key(&self, token: u64) -> RecordKey {
        RecordKey {
            token,
            bucket: self.catalogue.find(BUCKET).unwrap().id,
            key: Bytes::copy_from_slice(&token.to_be_bytes()),
        }
    }

    /// Writes a record to the simulated disk, and tells the Merkle forest about it only if `notify`.
    fn put(&mut self, token: u64, n: u64, notify: bool) {
        let record_key = self.record_key(token);
        let value = format::encode(&record_key, &record(n));
        let key = record_key.store_key();
        let new = LocalRecord::decode(&record_key, &value);
        let unreadable = self.disk.unreadable.take_if(|corrupt| *corrupt == key);
        let old = match self.disk.records.insert(key, value) {
            Some(_) if unreadable.is_some() => LocalRecord::Unreadable,
            None => LocalRecord::Absent,
            Some(old) => LocalRecord::decode(&record_key, &old),
        };
        if notify {
            let change = CompletedRecordWrite {
                location: (&record_key).into(),
                old: PriorState::Read(old),
                new,
            };
            self.forest.on_record_changed(&change, &self.catalogue);
        }
    }

    fn stored(&mut self, token: u64) -> &mut Bytes {
        let key = self.record_key(token).store_key();
        self.disk.records.get_mut(&key).expect("it was written")
    }

    /// Runs one scan command. `between` runs after the disk has read the page, before the forest gets it.
    fn scan_page(
        &mut self,
        command: Command,
        between: impl FnOnce(&mut Self),
    ) -> ScannedPageSummary {
        let Command::Scan { io_id, bounds, .. } = command else {
            unreachable!("a forest only scans")
        };
        let page = self.disk.scan(&bounds.start, &bounds.end, bounds.items_max);
        between(self);
        let more = page.as_ref().is_ok_and(|(_, more)| *more);
        let items = page.map(|(items, _)| items);
        self.forest.on_page_scanned(io_id, &items, more, &self.replica, &self.catalogue)
    }

    /// Scans to the end of the token space. Returns the numbers of pages read and of leaf hashes corrected.
    fn scan_all(&mut self) -> (u64, u64) {
        let mut pages = 0;
        let mut corrected = 0;
        loop {
            self.last_io_id += 1;
            let mut next = self.forest.begin_scan(IoId(self.last_io_id), true);
            let mut over = false;
            while let Some(command) = next {
                pages += 1;
                let progress = self.scan_page(command, |_| {});
                corrected += progress.corrected_leaves;
                over |= progress.is_pass_complete;
                next = progress.next;
            }
            if over {
                return (pages, corrected);
            }
        }
    }

    fn assert_matches_disk(&self) {
        let (items, _) = self.disk.scan(&Bytes::new(), &Bytes::new(), usize::MAX).unwrap();
        let differs = self.forest.verify_trees_against_records(
            &self.secret,
            MemberId::new(1),
            &items,
            &self.catalogue,
        );
        assert_eq!(differs, None);
    }
}

/// Tokens from the whole space, some in the same leaf.
fn tokens() -> impl Iterator<Item = u64> + Clone {
    (0..600_u64).map(|n| (n % 300) << 55 | (n / 300) << 3)
}

#[test]
fn merkle_tree_is_built_from_store_and_tracks_writes() {
    let mut fixture = ForestFixture::new();
    for (n, token) in (1..).zip(tokens()) {
        fixture.put(token, n, false);
    }
    assert!(!fixture.forest.is_built());
    fixture.scan_all();
    assert!(fixture.forest.are_all_leaves_current());
    fixture.assert_matches_disk();
    for (n, token) in (1_000..).zip(tokens().step_by(7)) {
        fixture.put(token, n, true);
    }
    fixture.assert_matches_disk();
    assert_eq!(fixture.scan_all().1, 0, "the audit finds nothing to correct");
}

#[test]
fn writes_during_scan_are_hashed_once() {
    for notify_late in [false, true] {
        let mut fixture = ForestFixture::new();
        for (n, token) in (1..).zip(tokens()) {
            fixture.put(token, n, false);
        }
        let mut tokens = tokens().cycle();
        let mut n = 1_000;
        for round in 0..20 {
            fixture.last_io_id += 1;
            let next = fixture.forest.begin_scan(IoId(fixture.last_io_id), true);
            let mut next = next.or_else(|| panic!("round {round} has nothing to scan"));
            while let Some(command) = next {
                let mut several = || {
                    n += 1;
                    (tokens.nth(13).unwrap(), n)
                };
                let before = several();
                let between = several();
                if !notify_late {
                    fixture.put(before.0, before.1, true);
                }
                let built = fixture.forest.is_built();
                let progress = fixture.scan_page(command, |fixture| {
                    fixture.put(between.0, between.1, true);
                });
                assert!(!built || progress.corrected_leaves == 0, "no leaf hash needs correction");
                next = progress.next;
            }
        }
        assert!(fixture.forest.is_built());
        fixture.assert_matches_disk();
    }
}

#[test]
fn rescan_corrects_merkle_hashes_of_lost_corrupt_and_replaced_records() {
    let mut fixture = ForestFixture::new();
    for (n, token) in (1..).zip(tokens()) {
        fixture.put(token, n, false);
    }
    fixture.scan_all();
    let lost = fixture.record_key(5 << 55).store_key();
    fixture.disk.records.remove(&lost);
    let corrupt = fixture.stored(7 << 55);
    *corrupt = corrupt.slice(1..);
    fixture.put(9 << 55, 5_000, false);
    assert_eq!(fixture.scan_all().1, 3);
    fixture.assert_matches_disk();
    let absent = MerkleTrie::default();
    let trie = fixture.forest.trie(Placement::new(3)).unwrap_or(&absent);
    assert_ne!(
        trie.leaf_hash(MerkleDepth::MIN.leaf_of_token(7 << 55)),
        0,
        "unreadable is not absent"
    );
}

#[test]
fn rescan_reports_no_merkle_mismatch_after_bucket_drop() {
    let mut fixture = ForestFixture::new();
    for (n, token) in (1..).zip(tokens()) {
        fixture.put(token, n, false);
    }
    fixture.scan_all();
    fixture.catalogue.drop_bucket(BUCKET).unwrap();
    assert_eq!(fixture.scan_all().1, 0);
    fixture.assert_matches_disk();
}

#[test]
fn unreadable_leaf_is_bisected_and_gets_distinct_hash() {
    let mut fixture = ForestFixture::new();
    for (n, token) in (1..).zip(tokens()) {
        fixture.put(token, n, false);
    }
    fixture.scan_all();
    let leaf = MerkleDepth::MIN.leaf_of_token(200 << 55);
    let intact = fixture.forest.trie(Placement::new(3)).map(|trie| trie.leaf_hash(leaf));
    fixture.disk.unreadable = Some(fixture.record_key(200 << 55).store_key());
    let (pages, corrected) = fixture.scan_all();
    assert_eq!(corrected, 1);
    assert!(pages < 60, "{pages}");
    let unreadable = fixture.forest.trie(Placement::new(3)).map(|trie| trie.leaf_hash(leaf));
    assert!(unreadable != intact && unreadable != Some(0));
    fixture.put(200 << 55, 7_000, true);
    let suspect_leaves = &fixture.forest.suspect_leaves;
    assert_eq!(
        (suspect_leaves.first_at_or_after(0), suspect_leaves.len()),
        (Some(leaf), 1),
        "its old hash is not known"
    );
    fixture.scan_all();
    fixture.assert_matches_disk();
}
