//! Checks that the scenarios' plans are valid and unchanged since release 3873237e, and which scenarios a test accepts.

use std::fmt::Write;
use std::time::Duration;

use super::*;
use crate::api::cluster::{MemberRole, PlanKind, PlanStep};
use crate::api::vm::damage::DamageKind;
use crate::testing::search::FaultTest;
use crate::testing::search::fault_test::storage::{DamageTarget, StorageProfile};

fn maker(size: usize, has_leader: bool) -> PlanMaker {
    let members: Vec<_> = (1..=size).map(|number| format!("n{number}")).collect();
    let roles = (0..size).map(|place| MemberRole(place).to_string());
    PlanMaker {
        roles: if has_leader { roles.collect() } else { members.clone() },
        members,
        followers_refuse_reads: size == 5,
        is_unthrottled: true,
        fault_length: Duration::from_secs(7),
        start_time: Duration::from_secs(4),
        storage: StorageProfile {
            targets: vec![DamageTarget { pattern: "data/*".to_owned(), files: 1 }],
            damage_kinds: vec![DamageKind::FlipBit, DamageKind::Truncate],
            flush_sizes_kib: [[12, 4].repeat(20), vec![28, 4, 40, 4]].concat().repeat(3),
        },
        steps: vec!["compact".to_owned()],
    }
}

fn fitting(size: usize) -> impl Iterator<Item = FaultScenario> {
    FaultScenario::all().filter(move |scenario| scenario.row().members_min <= size)
}

fn random(maker: &PlanMaker, seed: u64) -> FaultPlan {
    let kinds: Vec<_> = PlanKind::every().chain(PlanKind::OF_SERVER).collect();
    maker.random(seed, &kinds).unwrap()
}

#[test]
fn scenarios_and_seeds_keep_their_released_plans() {
    let mut text = String::new();
    for (size, has_leader) in [(1, true), (2, false), (3, true), (5, true)] {
        let maker = maker(size, has_leader);
        for scenario in fitting(size).filter(|it| *it != FaultScenario::LeaderLast) {
            writeln!(text, "== {scenario} of {size} members").unwrap();
            let mut plans = scenario.plans(&maker).unwrap();
            // The sample lists a repeated plan once.
            plans.dedup();
            plans.retain(|plan| !plan.to_string().contains("--then slow"));
            for plan in plans {
                // The release had no end conditions, but implied the same ones.
                let steps = plan.steps().iter().map(|it| PlanStep { until: None, ..it.clone() });
                let released = FaultPlan::of(steps).unwrap();
                assert_eq!(with_implied_lag(&released).unwrap(), plan);
                write!(text, "{released}").unwrap();
            }
        }
        for seed in 0..3 {
            write!(text, "== seed {seed} of {size} members\n{}", random(&maker, seed)).unwrap();
        }
    }
    assert_eq!(text, include_str!("../../../../../tests/files/fault-test/released-plans.txt"));
}

#[test]
fn every_plan_is_valid_for_every_size_and_survives_its_file() {
    for size in 1..=7 {
        for has_leader in [true, false] {
            let length = Duration::from_secs(if has_leader { 7 } else { 121 });
            let maker = PlanMaker { fault_length: length, ..maker(size, has_leader) };
            let named = fitting(size).flat_map(|it| it.plans(&maker).unwrap());
            for plan in named.chain((0..30).map(|seed| random(&maker, seed))) {
                assert_eq!(plan.to_string().parse::<FaultPlan>().unwrap(), plan);
                let damaged = plan.steps().iter().filter(|it| it.fault.kind() == PlanKind::Damage);
                assert!(damaged.count() * 2 < size, "{plan}");
            }
        }
    }
}

#[test]
fn only_recurring_flushes_are_aimed_at() {
    let cuts = |flush_sizes_kib| {
        let storage = StorageProfile { flush_sizes_kib, ..StorageProfile::default() };
        FaultScenario::CutAtFlush.plans(&PlanMaker { storage, ..maker(1, true) }).unwrap().len()
    };
    assert_eq!(cuts(vec![40, 4]), 0);
    assert_eq!(cuts([[12, 4].repeat(20), vec![28, 4, 40, 4]].concat()), 4);
}

#[test]
fn only_the_scenarios_that_a_program_cannot_know_are_optional() {
    use FaultScenario::{KillLeader, LeaderLast, StepRolling};
    let test = |chosen: &[_]| FaultTest::new("add", "list").scenarios(chosen.to_vec());
    let all: Vec<_> = FaultScenario::all().collect();
    test(&all).damage("data").validate().unwrap();
    test(&[KillLeader, LeaderLast]).validate_scenarios(1).unwrap();
    test(&[LeaderLast]).validate_scenarios(1).unwrap_err();

    let added = &all[all.len() - 6..];
    let with_steps = [added, &[FaultScenario::StepPartition, StepRolling]].concat();
    test(&with_steps).validate_scenarios(1).unwrap();
    test(&with_steps).step("compact", "compact").validate_scenarios(1).unwrap_err();

    let error = test(&[KillLeader, StepRolling]).validate().unwrap_err();
    assert_eq!(error.message(), "scenario step-rolling cannot run, because it has no step to run");
}
