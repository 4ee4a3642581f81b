//! Mixed runs in CI, and the tools of a campaign.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use basalt_tests::sim::mixed::{Coverage, Mix, RARE_STATES, Switch};
use basalt_tests::sim::{Fault, Feature};

fn assert_seeds_pass(seeds: Range<u64>) {
    seeds.map(Mix::draw).for_each(|mix| assert_eq!(mix.run().err(), None, "{mix:?}"));
}

/// The seeds that `make test` runs.
#[test]
fn first_seeds_pass() {
    assert_seeds_pass(0..10);
}

/// One test for all other seeds would come close to its timeout, since the simulator runs at a low priority.
#[test]
fn seeds_10_to_39_pass() {
    assert_seeds_pass(10..40);
}

#[test]
fn seeds_40_to_69_pass() {
    assert_seeds_pass(40..70);
}

#[test]
fn seeds_70_to_99_pass() {
    assert_seeds_pass(70..100);
}

#[test]
fn the_constant_seeds_have_every_feature() {
    let features: BTreeSet<_> = (0..100).flat_map(|seed| Mix::draw(seed).features.iter()).collect();
    assert_eq!(features, Feature::all().collect());
}

#[test]
fn a_run_with_all_features_depends_only_on_its_seed() {
    let mix = Mix { features: Feature::all().collect(), ..Mix::draw(1) };
    let first = mix.run().expect("the run passes");
    assert_eq!(std::thread::spawn(move || mix.run()).join().expect("no panic"), Ok(first));
}

#[test]
fn a_full_campaign_draws_every_pair() {
    let mut coverage = Coverage::default();
    coverage.add(&Mix::draw(0), &[(RARE_STATES[0], 1)].into());
    assert!(!coverage.missing_pairs().is_empty());
    assert_eq!(coverage.missing_states(), RARE_STATES[1..]);
    (1..10_000).for_each(|seed| coverage.add(&Mix::draw(seed), &Default::default()));
    assert_eq!(coverage.missing_pairs(), []);
}

#[test]
fn shrinking_keeps_only_what_a_failure_needs() {
    let rounds = vec![Some(Fault::Pause), Some(Fault::Kill)];
    let mut mix = Mix { features: Feature::all().collect(), rounds, ..Mix::draw(0) };
    let (whole, needed) = (mix.clone(), [Switch::Feature(Feature::Ttl), Switch::Fault(Fault::Kill)]);
    let removed = mix.shrink(|mix| mix.switches().is_superset(&needed.into()));
    assert_eq!(mix.switches(), needed.into_iter().chain([Switch::Feature(Feature::Raw)]).collect());
    assert_eq!(removed.into_iter().fold(whole, Mix::without), mix);
}

fn find_marks(path: &Path, marks: &mut BTreeSet<String>) {
    if let Ok(entries) = path.read_dir() {
        entries.for_each(|entry| find_marks(&entry.expect("an entry").path(), marks));
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = std::fs::read_to_string(path).expect("a source file");
        marks.extend(
            source.split("rare::reached(").skip(1).filter_map(|rest| rest.split('"').nth(1)).map(str::to_owned),
        );
    }
}

#[test]
fn the_list_of_rare_states_matches_the_source() {
    let mut marks = BTreeSet::new();
    let manifest = std::fs::read_to_string("../../Cargo.toml").expect("the workspace");
    let members = manifest.lines().find(|line| line.starts_with("members = ")).expect("its members");
    for member in members.split('"').skip(1).step_by(2) {
        find_marks(&Path::new("../..").join(member).join("src"), &mut marks);
    }
    assert_eq!(marks, RARE_STATES.iter().map(ToString::to_string).collect());
}
