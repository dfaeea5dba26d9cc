//! Simulated clients that list keys, as `export` and `backup` do, while the simulator injects faults.

use std::rc::Rc;

use bytes::Bytes;
use quorate_model::cursor::unverified_cursor_position;
use quorate_wire::{KeyItem, KeysReply, KeysRequest, Request};

use crate::{
    clients::{
        history::index_of,
        workload::{Call, R_DEFAULT},
    },
    oracle::{CheckResult, listing, read_consistency::PendingRead},
    world::{Event, World, rng::Rng},
};

const TIMEOUT_MS: u32 = 1_000;

impl World {
    /// Requests the first page of keys from a random node, and schedules the next listing.
    pub(crate) fn step_listings(&mut self) {
        let Some(interval) = self.options.listing_interval.filter(|_| self.faults_on) else {
            return;
        };
        let mut rng = Rng::new(self.options.seed ^ self.now, 0x1158);
        let keys = (0..).take(self.options.workload.keys);
        let reads: Rc<[PendingRead]> =
            keys.map(|key| self.read_oracle.begin_read(key, R_DEFAULT, self.now)).collect();
        let request = Request::Keys(KeysRequest {
            bucket: self.options.bucket().to_owned(),
            limit: *rng.pick(&[10, 1_000, 1_000]),
            values: rng.below(2) == 0,
            last_token: (rng.below(4) == 0).then(|| rng.pick(&self.layout.record_keys).token),
            timeout_ms: TIMEOUT_MS,
            ..KeysRequest::default()
        });
        let target = rng.index(self.processes.len());
        let budget = u64::from(TIMEOUT_MS) * 1_000_000;
        let attempt = self.workload.attempt(0, target, budget, Call::List(reads), request);
        self.send_request(attempt);
        self.queue.push(self.now + 1 + rng.exponential(interval), Event::ListKeys);
    }

    /// Checks that a page of a key listing omits no key that lies within the page's range and must have a
    /// value. Listed values are checked as the response to a get.
    pub(crate) fn check_listing_page(
        &mut self,
        request: &Request,
        reads: &[PendingRead],
        page: &KeysReply,
    ) -> CheckResult {
        let last_token = if let Request::Keys(keys) = request { keys.last_token } else { None };
        for read in reads {
            let name = self.workload.name(read.key);
            let record = &self.layout.record_keys[index_of(read.key)];
            let cursor = Bytes::from([&record.token.to_be_bytes(), &record.key[..]].concat());
            let is_within =
                page.cursor.as_ref().is_none_or(|end| cursor <= unverified_cursor_position(end))
                    && last_token.is_none_or(|last| record.token <= last);
            match page.items.iter().find(|item| item.name() == name) {
                Some(_) if !is_within => listing::key_beyond_page_end(read, self.now)?,
                Some(KeyItem { values: Some(found), .. }) => self.check_item(read, found)?,
                None if is_within => {
                    listing::check_omitted_key(&self.history, &self.read_oracle, read, self.now)?;
                }
                Some(_) | None => {}
            }
        }
        Ok(())
    }
}
