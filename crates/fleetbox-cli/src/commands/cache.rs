//! `fleetbox cache` prints the key and the paths with which a CI system can keep fleetbox's caches between jobs.

use std::io::Write;

use super::finish_output;
use crate::args::{CacheArgs, Format};
use crate::{Outcome, render};

pub(super) fn run(args: &CacheArgs) -> Outcome {
    let cache = fleetbox::__private::ci_cache()?;
    let paths: Vec<_> = cache.paths.iter().map(|path| path.display().to_string()).collect();
    let mut stdout = std::io::stdout();
    // `finish_output` flushes, and turns a failed write into the exit code.
    Ok(finish_output(match args.output.output {
        Format::Json => render::json(&cache),
        Format::Text if args.key => writeln!(stdout, "{}", cache.key),
        Format::Text if args.paths => writeln!(stdout, "{}", paths.join("\n")),
        Format::Text => writeln!(stdout, "key: {}\npaths:\n  {}", cache.key, paths.join("\n  ")),
    }))
}
