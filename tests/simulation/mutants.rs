//! Every mutant must still match the source lines that it patches. If you change those lines, update the
//! mutant.
//!
//! `quorate-sim strength` checks that each mutant is found, which takes too long for a test.

use std::path::Path;

use quorate_sim::mutation::mutant;

#[test]
fn every_mutant_patch_still_applies() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mutants = mutant::all(&root).expect("the bugs can be read");
    assert!(mutants.len() >= 20, "there are {}", mutants.len());
    let lost: Vec<String> = mutants
        .iter()
        .filter_map(|mutant| mutant::mutate(std::slice::from_ref(mutant), &root).err())
        .map(|error| error.to_string())
        .collect();
    assert!(lost.is_empty(), "{}", lost.join("\n"));
}
