//! Once a node has been rebuilt, the oracles hold it to every guarantee again.

use quorate_core::effect::event::Event;
use quorate_sim::{
    Options,
    oracle::Excuses,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};

const REBUILT_NODE: usize = 0;
const KEYS: u32 = 12;

/// Returns a cluster in which `REBUILT_NODE` was started on a copy of another directory, and has been rebuilt.
fn with_rebuilt_node(mut options: Options) -> Story {
    options.workload.keys = KEYS as usize;
    let mut story = Story::with(options);
    story.wait(1_000);
    let copy = story.world.processes[1].disk.snapshot();
    story.world.replace_directory(REBUILT_NODE, None, copy);
    story.world.start(REBUILT_NODE);
    story.wait(10_000);
    assert!(story.has_reported(REBUILT_NODE, |event| matches!(event, Event::Rebuilt)));
    drop(Excuses::take());
    story
}

#[test]
fn a_rebuilt_node_stores_what_it_acknowledges_and_pulls_what_it_gains() {
    let mut story = with_rebuilt_node(Options::fault_free(1));
    for key in 0..KEYS {
        story.put(1, key, None);
    }
    let digest = story.stage(1, &[(NodeChange::Leave, 3), (NodeChange::Leave, 4)]);
    story.ring_request(1, commit(&digest)).expect("the change begins");
    story.wait_until_settled();
    assert_eq!(Excuses::take(), Excuses::default());
}

#[test]
fn a_rebuilt_node_completes_the_majority_of_a_strong_key() {
    let mut options = Options::fault_free(2);
    options.nodes = 3;
    options.strong.clients = 2;
    options.strong.timeout_ms = 3_000;
    let mut story = with_rebuilt_node(options);
    story.world.crash(2, None);
    story.wait(9_000);
    story.world.plan_strong();
    story.wait(5_000);
    assert_eq!(Excuses::take(), Excuses::default());
}
