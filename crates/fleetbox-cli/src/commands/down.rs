//! Owns `down`: stops VMs, all at once.

use super::each;
use crate::Outcome;
use crate::args::existing::Down;

pub(super) async fn run(args: Down) -> Outcome {
    let names = if args.all { super::all_names().await? } else { args.names };
    each(&names, move |vm| async move {
        match args.grace {
            Some(grace) => vm.stop_within(grace).await,
            None => vm.stop().await,
        }
    })
    .await
}
