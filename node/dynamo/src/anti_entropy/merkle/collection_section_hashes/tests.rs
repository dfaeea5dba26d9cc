//! Tests that section hashes stay correct in any order of writes, rejections, background steps and crashes.

use std::collections::VecDeque;

use proptest::prelude::*;
use quorate_model::{
    storage::{
        BucketId,
        format::{self, Record},
    },
    versions::{
        ContextMacKey,
        fixtures::{dot_allocator, put},
    },
};
use quorate_ring::MemberId;
use quorate_runtime::replica::PriorState;

use super::*;

const ITEMS: u8 = 24;

type Rows = BTreeMap<Bytes, Bytes>;

fn hasher() -> RecordHasher {
    RecordHasher::new(&ContextMacKey::new([1; 32]), MemberId::new(1))
}

fn item(number: u8) -> RecordKey {
    RecordKey::new(7, BucketId(BucketId::SORTED_BUCKET_FLAG), vec![number].into())
}

/// A write in progress: its rows, and the item with its new record unless it is background work.
type InFlightWrite = (Vec<Write>, Option<(RecordKey, Option<Bytes>)>);

struct SectionsModel {
    sections: SectionHashIndex,
    records: Rows,
    rows: Rows,
    writes: VecDeque<InFlightWrite>,
    /// A page that was read and not delivered, and whether more follows.
    page: Option<(Vec<(Bytes, Bytes)>, bool)>,
}

impl SectionsModel {
    fn start(records: Rows, rows: Rows) -> Self {
        Self {
            sections: SectionHashIndex::new(hasher(), 3),
            records,
            rows,
            writes: VecDeque::new(),
            page: None,
        }
    }

    fn stage(&mut self, number: u8, value: Option<u8>) {
        let key = item(number);
        let record = value.map(|value| {
            let state = put(None, &mut dot_allocator(9), 9, &[], Some(&value.to_string()));
            format::encode(&key, &Record::from_version_set(state))
        });
        let row = self.sections.on_write_staged(&key, record.is_none());
        self.writes.push_back((Vec::from_iter(row), Some((key, record))));
    }

    fn end_write(&mut self, is_applied: bool) {
        let Some((rows, record)) = self.writes.pop_front() else {
            return;
        };
        for row in rows.into_iter().filter(|_| is_applied) {
            match row {
                Write::Put { key, value, .. } => self.rows.insert(key, value),
                Write::Delete { key, .. } => self.rows.remove(&key),
            };
        }
        match (record, is_applied) {
            (None, true) => self.advance(MaintenanceTrigger::Written),
            (None, false) => self.advance(MaintenanceTrigger::Rejected),
            (Some(_), false) => self.sections.on_oldest_staged_write_done(None),
            (Some((key, new)), true) => {
                let old = self.records.remove(&key.store_key());
                self.records.extend(new.clone().map(|new| (key.store_key(), new)));
                let [old, new] = [old, new].map(|bytes| {
                    bytes.map_or(LocalRecord::Absent, |bytes| LocalRecord::decode(&key, &bytes))
                });
                let location = (&key).into();
                self.sections.on_oldest_staged_write_done(Some(&CompletedRecordWrite {
                    location,
                    old: PriorState::Read(old),
                    new,
                }));
            }
        }
    }

    fn advance(&mut self, trigger: MaintenanceTrigger<'_>) {
        match self.sections.next_maintenance_step(trigger) {
            Some(NextMaintenanceStep::Scan(table, ScanBounds { start, end, .. })) => {
                let table = if table == Table::Trees { &self.rows } else { &self.records };
                let all = table.range(start..).take_while(|(key, _)| end.is_empty() || **key < end);
                let mut all = all.map(|(key, value)| (key.clone(), value.clone()));
                self.page = Some((all.by_ref().take(3).collect(), all.next().is_some()));
            }
            Some(NextMaintenanceStep::Write(rows)) if rows.is_empty() => {
                self.advance(MaintenanceTrigger::Written);
            }
            Some(NextMaintenanceStep::Write(rows)) => self.writes.push_back((rows, None)),
            Some(NextMaintenanceStep::Wait(_) | NextMaintenanceStep::Idle) | None => {}
        }
    }

    fn run_background_step(&mut self) {
        if let Some((page, more)) = self.page.take() {
            self.advance(MaintenanceTrigger::Scanned { page: &Ok(page), more });
        } else if self.writes.iter().all(|(_, record)| record.is_some()) {
            self.advance(MaintenanceTrigger::Due);
        }
    }

    fn run_until_idle(&mut self) {
        for _ in 0..300 {
            self.end_write(true);
            self.run_background_step();
        }
    }

    /// Checks the known section hashes against the records, and returns their number.
    fn check_hashes(&mut self) -> usize {
        let mut known = 0;
        for start in (0..ITEMS).map(item) {
            let Some((end, hash)) = self.sections.next_section_end_and_hash(&start) else {
                continue;
            };
            let records =
                self.records.range(store_key_successor(&start.store_key())..=end.store_key());
            let hashes = records.map(|(key, value)| {
                let key = RecordKey::parse_store_key(key).unwrap();
                self.sections.hasher.hash_record(&key, &LocalRecord::decode(&key, value))
            });
            assert_eq!(hash, hashes.fold(0, u64::wrapping_add));
            known += 1;
        }
        known
    }

    /// Like `check_hashes`, for the hashes that a restart would read from disk.
    fn check_stored(&self) -> usize {
        let mut next = Self::start(self.records.clone(), self.rows.clone());
        while next.sections.restore_from.is_some() {
            next.run_background_step();
        }
        next.check_hashes()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    #[ignore = "second tier"]
    fn hashes_of_collection_sections_match_records_after_random_writes_and_restarts(
        steps in prop::collection::vec((0_u8..40, 0..ITEMS, any::<u8>()), 0..200),
    ) {
        let mut model = SectionsModel::start(Rows::new(), Rows::new());
        (0..ITEMS).for_each(|number| model.stage(number, Some(0)));
        model.run_until_idle();
        prop_assert!(model.check_stored() > 2);
        for (kind, number, value) in steps {
            match kind {
                0..6 => model.stage(number, Some(value)),
                6..9 => model.stage(number, None),
                9..21 => model.end_write(kind > 10),
                21 => model = SectionsModel::start(model.records, model.rows),
                22 => model.run_until_idle(),
                _ => model.run_background_step(),
            }
            model.check_hashes();
            model.check_stored();
        }
        model.run_until_idle();
        prop_assert_eq!(model.check_hashes(), model.sections.by_end.len().saturating_sub(1));
        let mut model = SectionsModel::start(model.records, model.rows);
        (0..ITEMS).for_each(|number| model.stage(number, None));
        model.run_until_idle();
        prop_assert_eq!((model.rows.len(), model.sections.bytes), (0, 0));
    }
}
