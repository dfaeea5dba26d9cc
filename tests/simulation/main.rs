//! Whole runs: seeds that once failed, and properties of all runs. `.ci/run` also tries new seeds
//! for every state of the sources.

mod gossip;
mod planted_bugs;
mod ring;
mod search;

use quorate_sim::{
    Options,
    options::Generation,
    run::{replay::Plan, soak::Summary},
};

/// Seeds that once broke a promise, each with the generation of its options and the cause.
const FAILED: [(Generation, u64, &str); 57] = [
    (
        Generation::First,
        1000,
        "a damaged record was recovered by reading it, for ever",
    ),
    (
        Generation::First,
        2070,
        "a read of all showed what a later read of two did not",
    ),
    (
        Generation::First,
        2382,
        "a recovered record without versions was told from an absent one",
    ),
    (
        Generation::First,
        200_088,
        "the oracle counted a copy that was damaged before the write was acknowledged",
    ),
    (
        Generation::First,
        200_225,
        "who waited for one repair was told of another that carried less",
    ),
    (
        Generation::First,
        200_505,
        "the oracle overlooked deletes beyond those that a context names",
    ),
    (
        Generation::Second,
        278,
        "a comparison that began before a ring change brought back what had been delivered",
    ),
    (
        Generation::Second,
        10_000,
        "a node started while the ring was small took the first bucket for a smaller one",
    ),
    (
        Generation::Third,
        56,
        "a page of a transfer held more keys than may be in work, and never went through",
    ),
    (
        Generation::Fourth,
        52_627,
        "a lie about an operation id was to be noticed by replicas that it was not sent to",
    ),
    (
        Generation::Fourth,
        3_400_630,
        "a new directory in place of a lost one answered alone when it was opened again",
    ),
    (
        Generation::Fifth,
        5_000_838,
        "an old directory that believed itself rebuilt acknowledged before anybody had heard of it",
    ),
    (
        Generation::Fifth,
        5_101_007,
        "a read that had asked stand-ins in vain did not wait for its repairs",
    ),
    (
        Generation::Fifth,
        3_529_751_781,
        "a node without a place called itself clean while writes were on their way to its disk",
    ),
    (
        Generation::Fifth,
        246,
        "a question that had come twice when the ring changed was answered as if it had not",
    ),
    (
        Generation::Fifth,
        1_052,
        "the same, and it was asked by another",
    ),
    (
        Generation::Fifth,
        1_340,
        "what was on its way to the disk when all there was set aside was acknowledged later",
    ),
    (
        Generation::Sixth,
        80_212,
        "who coordinated a write counted its own copy after that had been set aside",
    ),
    (
        Generation::Sixth,
        9_400_436,
        "what a replica showed from memory counted as stored, though its disk had lost it",
    ),
    (
        Generation::Sixth,
        1_492_993_199,
        "a read had to see what only a fallback had left after the one replica's copy was damaged",
    ),
    (
        Generation::Sixth,
        3_702_627_510,
        "a rebuilt directory had to hold what a fallback delivered after it had been rebuilt",
    ),
    (
        Generation::Sixth,
        888_001_455,
        "who had been away took a new directory that had been opened twice for an old one",
    ),
    (
        Generation::Seventh,
        71_241,
        "a tree was compared with what its node had not been told of",
    ),
    (
        Generation::Seventh,
        71_392,
        "a value under a reused id, replaced unseen, left a record that nobody could read",
    ),
    (
        Generation::Seventh,
        83_629,
        "a directory was refused after more others than are remembered",
    ),
    (
        Generation::Seventh,
        84_334,
        "verify was blamed for a tombstone that had come back from a disk that was slow to collect it",
    ),
    (
        Generation::Seventh,
        1_880_118_984,
        "what has expired was to be gone sooner than small limits let it go",
    ),
    (
        Generation::Seventh,
        1_147_039_030,
        "a repeated write was sent on as what was left when its record had been set aside",
    ),
    (
        Generation::Ninth,
        203,
        "a node that had left the ring handed writes on in vain, since it could not catch up",
    ),
    (
        Generation::Ninth,
        5_018,
        "a replica whose answer was too old was not asked again before the time was over",
    ),
    (
        Generation::Ninth,
        52_230,
        "a replica that refused a copy for the moment was not sent it again in time",
    ),
    (
        Generation::Ninth,
        700_039,
        "reports from the other side of a partition took members down that had just been heard",
    ),
    (
        Generation::Tenth,
        20_138,
        "a replica that refused a write and then stopped was never replaced by a fallback",
    ),
    (
        Generation::Tenth,
        3_074_996_382,
        "a replica without space did not hand a write to a fallback, and no other one was up",
    ),
    (
        Generation::Eleventh,
        27_001_805,
        "a node whose join was aborted quarantined its hints",
    ),
    (
        Generation::Eleventh,
        28_000_767,
        "a restarted member took a node back that still had records to deliver",
    ),
    (
        Generation::Eleventh,
        28_002_624,
        "the oracle took a replica for away whose disk had just been full",
    ),
    (
        Generation::Eleventh,
        28_004_001,
        "the oracle tried every order of unanswered appends",
    ),
    (
        Generation::Eleventh,
        28_007_626,
        "the oracle took a collected tombstone for one that a writer had seen",
    ),
    (
        Generation::Eleventh,
        28_009_003,
        "the oracle compared a tree before the audit had come to a damaged record",
    ),
    (
        Generation::Eleventh,
        29_000_963,
        "the only fallback stayed with a replica that had answered after all",
    ),
    (
        Generation::Eleventh,
        29_002_177,
        "a write that waited long for a quorum got a higher stamp than its retry",
    ),
    (
        Generation::Eleventh,
        29_003_272,
        "verify was blamed for a strong key whose last round one replica had refused",
    ),
    (
        Generation::Eleventh,
        29_005_504,
        "an order to drain arrived after all faults were over",
    ),
    (
        Generation::Eleventh,
        29_010_641,
        "a replica kept a tombstone that the others had collected, and the oracle took it for replaced",
    ),
    (
        Generation::Eleventh,
        29_031_605,
        "a fallback that had left the ring was asked for a second hint, without end",
    ),
    (
        Generation::Eleventh,
        29_028_598,
        "a reused operation id got a new stamp, and the oracle took it for the first write",
    ),
    (
        Generation::Twelfth,
        30_004_656,
        "a strong read hid a value that had expired while the owners agreed on it",
    ),
    (
        Generation::Twelfth,
        30_019_553,
        "a read that began again counted the repair with its previous result",
    ),
    (
        Generation::Twelfth,
        30_022_667,
        "new owners of a collected strong key began its versions at 1",
    ),
    (
        Generation::Twelfth,
        30_011_153,
        "a promise rotted, and no other replica knew its key",
    ),
    (
        Generation::Twelfth,
        31_004_620,
        "a retry that was known only by its id did not tell what it had replaced",
    ),
    (
        Generation::Twelfth,
        31_011_902,
        "a record that could not be listed kept its neighbour from being pulled",
    ),
    (
        Generation::Twelfth,
        32_012_031,
        "the oracle forgot what a value had replaced that wrong clocks let expire",
    ),
    (
        Generation::Fourteenth,
        71_003_933,
        "a joining node that stored two configurations at once took itself for one that had left",
    ),
    (
        Generation::Newest,
        51_000_503,
        "a sloppy read failed because a replica had just started, and succeeded while it was dead",
    ),
    (
        Generation::Newest,
        53_000_231,
        "a node that rejoined stored a postponed write, and then quarantined it",
    ),
];

fn check(summary: &Summary) {
    if let Some((plan, broken)) = summary.broken.first() {
        panic!("{broken}\n{summary}\n{plan}");
    }
}

#[test]
fn seeds_that_once_failed_pass() {
    for (generation, seed, what) in FAILED {
        let plan = Plan::of(seed, generation);
        let mut summary = Summary::default();
        summary.run(plan, false);
        assert!(summary.broken.is_empty(), "{what}: {:?}", summary.broken);
    }
}

#[test]
fn the_first_seeds_pass_with_and_without_encoding() {
    let mut summary = Summary::default();
    for seed in 0..10 {
        let plan = Plan {
            seconds: Some(10),
            ..Plan::new(seed)
        };
        let report = summary.run(plan, false);
        summary.run_plain(plan, &report);
    }
    check(&summary);
    assert!(summary.acknowledged > 1_000, "{summary}");
}

#[test]
fn rings_with_fewer_members_than_replicas_keep_all_promises() {
    let mut summary = Summary::default();
    let small = (0..).filter(|seed| Options::from_seed(*seed).nodes < 3);
    for seed in small.take(6) {
        summary.run(Plan::new(seed), false);
    }
    check(&summary);
}

/// W12: at another hour, nodes mint the same dots and give the same answers. Clocks that differ
/// between nodes are a class of fault, and may change the timing of answers.
#[test]
fn the_hour_changes_no_outcome() {
    for seed in 0..5 {
        let outcome = |wall_shift_ms| {
            let mut options = Options::from_seed(seed);
            options.duration = 10_000_000_000;
            options.classes.clock = false;
            options.wall_shift_ms = wall_shift_ms;
            quorate_sim::run(options, false).outcome
        };
        assert_eq!(outcome(0), outcome(-4_000_000_000), "seed {seed}");
    }
}

#[test]
fn a_seed_is_a_run() {
    let plan = Plan {
        seconds: Some(5),
        ..Plan::new(4)
    };
    let mut summary = Summary::default();
    let (first, second) = (summary.run(plan, false), summary.run(plan, false));
    assert_eq!((first.hash, first.events), (second.hash, second.events));
}
