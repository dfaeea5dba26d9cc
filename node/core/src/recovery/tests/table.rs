//! Checks the table in `README.md`: every question, for every pair of a directory's and a range's state.

use quorate_model::storage::{BucketId, RecordKey, lost_range::LostTokenRange};
use quorate_ring::{ConfigVoter, NodeUuid};
use quorate_runtime::{
    fixtures::{member_id, shared_state},
    local_copies::{LocalCopies, Registration, range_sets::RangeSets},
};

const PLAIN: BucketId = BucketId(1);
const STRONG: BucketId = BucketId(2);
const TOKEN: u64 = 8;

/// The circumstances on which some cells depend.
#[derive(Clone, Copy, Debug)]
struct Case {
    is_alone: bool,
    is_in_site: bool,
    bucket: BucketId,
}

fn enter_directory_state(copies: &mut LocalCopies, state: &str) {
    let shared = shared_state(3);
    let (me, identity) = (member_id(1), shared.replica.data_dir_identity());
    let (listed, level, has_waited) = match state {
        "unregistered" => (identity.uuid, Registration::Pending, false),
        "isolated" => (identity.uuid, Registration::Pending, true),
        "serving its site" => (identity.uuid, Registration::AcceptedInSite, true),
        "serving" | "quarantining" | "rejected" => (identity.uuid, Registration::Accepted, true),
        "replaced" => (NodeUuid::new(99), Registration::Complete, true),
        "suspended" => (NodeUuid::NONE, Registration::Complete, true),
        _ => panic!("no transitions lead to {state:?}"),
    };
    let voter = ConfigVoter { node: me, uuid: listed };
    copies.relist(&shared.cluster.config.with_data_dir_ids(&[voter], String::new()), me, identity);
    copies.confirm(level);
    if state == "rejected" {
        copies.reject();
    }
    if ["rejected", "quarantining"].contains(&state) {
        copies.begin_quarantine();
    }
    copies.settle(has_waited);
}

fn enter_range_state(copies: &mut LocalCopies, state: &str) {
    let sets = RangeSets {
        buckets: vec![PLAIN, STRONG],
        strong_buckets: [STRONG].into(),
        partitions: Vec::new(),
    };
    let gap = match state {
        "intact" => LostTokenRange::new(TOKEN + 1, TOKEN + 1),
        "outdated" => LostTokenRange::WHOLE_STORE,
        _ => LostTokenRange::new(TOKEN, TOKEN),
    };
    let parts = sets.union(&[gap], &[]);
    if state == "inherited" {
        assert_eq!(copies.inherit(&sets, &parts), parts);
    }
    copies.open_gap(gap);
    copies.begin_refill(&sets);
    match state {
        "intact" | "gap" | "inherited" | "outdated" => {}
        "covered" => {
            copies.end_pulls(Vec::new());
            copies.abandon(&sets, &[]);
        }
        "lost" | "given up" => {
            copies.end_pulls(parts.clone());
            copies.abandon(&sets, &parts);
            assert!(state == "lost" || copies.accept_loss(&sets, &parts));
        }
        _ => panic!("no transitions lead to {state:?}"),
    }
}

fn ask(copies: &LocalCopies, question: &str, case: Case) -> bool {
    let key = RecordKey::new(TOKEN, case.bucket, "key".into());
    match question {
        "store" => copies.may_store(),
        "acknowledge" => copies.may_acknowledge(),
        "serve reads" => copies.may_serve_reads(case.is_alone),
        "prove absence" => copies.may_prove_absence(Some(case.bucket), &(TOKEN..=TOKEN)),
        "vote" => copies.may_vote(&key, || case.is_in_site),
        "query index" => copies.may_query_index(|gap| gap.affects_bucket(case.bucket)),
        "skip recovery" => copies.may_skip_recovery(&key),
        "collect garbage" => copies.may_collect_garbage(),
        "vote on config" => copies.may_vote_on_config(),
        _ => panic!("no method asks {question:?}"),
    }
}

fn allows(cell: &str, case: Case) -> bool {
    match cell {
        "yes" => true,
        "no" => false,
        "alone" => case.is_alone,
        "in site" => case.is_in_site,
        "unless strong" => case.bucket != STRONG,
        _ => panic!("{cell:?} is not understood"),
    }
}

/// Returns the cells of the rows that begin with `prefix`, without that prefix.
fn rows(prefix: &str) -> Vec<Vec<&'static str>> {
    let rows = include_str!("../README.md").lines().filter_map(|line| line.strip_prefix(prefix));
    rows.map(|row| row.trim_end_matches('|').split('|').map(str::trim).collect()).collect()
}

#[test]
fn local_copies_allow_what_the_table_says() {
    let questions = rows("| state |").remove(0);
    let (directories, ranges) = (rows("| directory:"), rows("| range:"));
    assert_eq!((questions.len(), directories.len(), ranges.len()), (9, 8, 7));
    for directory in &directories {
        for range in &ranges {
            let mut copies = LocalCopies::default();
            enter_range_state(&mut copies, range[0]);
            enter_directory_state(&mut copies, directory[0]);
            for bits in 0..8 {
                let bucket = if bits & 4 == 0 { PLAIN } else { STRONG };
                let case = Case { is_alone: bits & 1 != 0, is_in_site: bits & 2 != 0, bucket };
                for (column, question) in (1..).zip(&questions) {
                    assert_eq!(
                        ask(&copies, question, case),
                        allows(directory[column], case) && allows(range[column], case),
                        "{question} in {}, {}, {case:?}",
                        directory[0],
                        range[0],
                    );
                }
            }
        }
    }
}
