//! `fleetbox logs` prints a VM's console output. The guest is not trusted, so control characters are escaped.

use std::io::Write;

use fleetbox::{State, Vm, harmless};

use super::finish_output;
use crate::args::existing::Logs;
use crate::harness::nested::find_vm;
use crate::{Outcome, waits};

pub(super) async fn run(args: Logs) -> Outcome {
    let vm = find_vm(&args.name)?;
    let mut offset = 0;
    let bytes = fleetbox::__private::console_so_far(&vm, &mut offset).await?;
    let text = harmless(&bytes);
    let text = match args.tail {
        Some(lines) => last_lines(&text, lines),
        None => text.as_str(),
    };
    let written = std::io::stdout().write_all(text.as_bytes());
    if written.is_err() || !args.follow {
        return Ok(finish_output(written));
    }
    follow(&vm, offset).await
}

/// Prints new output until the VM stops or nobody reads it. `console_from` advances `offset`, and starts over if the
/// log has become shorter, which means that the VM has booted again.
async fn follow(vm: &Vm, mut offset: u64) -> Outcome {
    let mut has_stopped = false;
    loop {
        let bytes = fleetbox::__private::console_from(vm, &mut offset).await?;
        let mut out = std::io::stdout().lock();
        let written = out.write_all(harmless(&bytes).as_bytes()).and_then(|()| out.flush());
        drop(out);
        if written.is_err() {
            return Ok(finish_output(written));
        }
        if bytes.is_empty() {
            if has_stopped {
                return Ok(0);
            }
            // The guest may have written its last lines since the read above, so a stop is followed by one more read.
            has_stopped = vm.state().await? == State::Stopped;
            tokio::time::sleep(waits::CONSOLE_POLL).await;
        }
    }
}

/// Returns the last `count` lines of the text, as `tail -n` would.
pub(super) fn last_lines(text: &str, count: usize) -> &str {
    if count == 0 {
        return "";
    }

    // A final newline ends the last line, and does not begin another.
    let body = text.strip_suffix('\n').unwrap_or(text);
    match body.rmatch_indices('\n').nth(count - 1) {
        Some((newline, _)) => &text[newline + 1..],
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_counts_whole_lines() {
        let text = "a\nb\nc\n";
        assert_eq!(last_lines(text, 0), "");
        assert_eq!(last_lines(text, 1), "c\n");
        assert_eq!(last_lines(text, 2), "b\nc\n");
        assert_eq!(last_lines(text, 9), text);
        assert_eq!(last_lines("a\nb", 1), "b");
    }
}
