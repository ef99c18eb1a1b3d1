//! Owns `down`: stops VMs, all at once.

use super::each;
use crate::Outcome;
use crate::args::existing::Down;
use crate::harness::nested;
use crate::harness::protocol::PowerChange;

pub(super) async fn run(args: Down) -> Outcome {
    let names = if args.all { super::all_names().await? } else { args.names };
    each(&names, |vm| nested::change_power(vm, PowerChange::Stop { grace: args.grace })).await
}
