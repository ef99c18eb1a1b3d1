//! Owns the soak: one cluster is used for a long time, and the descriptors, the memory and the files that it costs are
//! measured after each turn. It must not kill the holder, whose growth it measures.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::cli::CampaignCli;
use super::leftovers::{self, Role};
use super::print_line;
use crate::failure::{Failure, Outcome};

/// What each turn does. `A` and `B` are the members of the cluster, `COPY` is a copy of it.
const TURN: [&str; 12] = [
    "exec A -- true",
    "cp /etc/services A:services",
    "cp A:services SCRATCH",
    "net cut A B",
    "net heal A",
    "fault pause B",
    "fault resume B",
    "snapshot save A COPY",
    "up COPY-a --from COPY",
    "exec COPY-a -- true",
    "rm --force COPY-a",
    "snapshot rm COPY",
];
/// The command of each turn that is killed at once, in place of its end.
const KILLED: &str = "exec A -- sleep 60";
/// How much the last quarter of the samples may exceed the second: the first warms up.
const GROWTH: [(&str, u64); 3] = [("descriptors", 4), ("memory in KiB", 8192), ("files", 4)];

/// One measurement, in the order of [`GROWTH`].
type Sample = [u64; 3];

/// Uses a cluster for this time. Returns false if something grows. The samples are in `target/soak-*.csv`.
pub(super) async fn run(root: &Path, field: &CampaignCli, time: Duration) -> Outcome<bool> {
    let [a, b, copy] = ["a", "b", "copy"].map(|name| format!("{}-{name}", field.prefix));
    let scratch = tempfile::tempdir().map_err(Failure::context("cannot make a directory"))?;
    let scratch = scratch.path().join("services").display().to_string();
    field.run(&field.up(&[&a, &b])).await?;
    let kind = if field.is_fake() { "fake" } else { "real" };
    let file = root.join(format!("target/soak-{kind}.csv"));
    let mut table = "seconds,descriptors,memory_kib,files\n".to_owned();
    let (began, mut samples) = (Instant::now(), Vec::new());
    while began.elapsed() < time {
        let fill = |word: &str| match word {
            "A" => a.clone(),
            "B" => b.clone(),
            "SCRATCH" => scratch.clone(),
            _ => word.replace("COPY", &copy).replace("A:", &format!("{a}:")),
        };
        for line in TURN {
            let words: Vec<String> = line.split(' ').map(fill).collect();
            field.run(&words.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        }
        let words: Vec<String> = KILLED.split(' ').map(fill).collect();
        let mut killed = field.spawn(&words.iter().map(String::as_str).collect::<Vec<_>>())?;
        killed.kill().await.map_err(Failure::context("cannot kill a command"))?;
        leftovers::wait_until_gone(field, &copy).await?;
        let sample = sample(field, &a)?;
        let [descriptors, memory, files] = sample;
        let seconds = began.elapsed().as_secs();
        writeln!(table, "{seconds},{descriptors},{memory},{files}")
            .map_err(Failure::context("cannot format a sample"))?;
        std::fs::write(&file, &table).map_err(Failure::io("write", &file))?;
        samples.push(sample);
    }
    field.run(&["rm", "--force", &a, &b]).await?;
    leftovers::wait_until_gone(field, &field.prefix).await?;
    print_line(&format!("{} turns; the samples are in {}", samples.len(), file.display()))?;
    check_growth(&samples)
}

/// Measures the holder of the cluster, and counts the files that all machines of the campaign have.
fn sample(field: &CampaignCli, cluster: &str) -> Outcome<Sample> {
    let holder = leftovers::processes(cluster).into_iter().find(|(_, role)| *role == Role::Holder);
    let (holder, _) = holder.ok_or_else(|| Failure::new(format!("{cluster} has no holder")))?;
    let descriptors = std::fs::read_dir(format!("/proc/{holder}/fd"));
    let descriptors =
        descriptors.map_err(Failure::context("cannot count the holder's descriptors"))?;
    let status = std::fs::read_to_string(format!("/proc/{holder}/status"));
    let status = status.map_err(Failure::context("cannot read the holder's memory"))?;
    let memory =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
    let memory = memory.and_then(|kib| kib.parse().ok()).unwrap_or(0);
    let parts = ["clusters", "snapshots", "memory"].map(|part| field.home().join(part));
    let files = parts.iter().map(|part| count_files(part, &field.prefix)).sum();
    Ok([descriptors.count() as u64, memory, files])
}

/// How many files there are below the entries of `dir` whose names begin with `prefix`.
fn count_files(dir: &Path, prefix: &str) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let own = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    // Below an entry of the campaign, every name counts.
    own.map(|entry| if entry.path().is_dir() { 1 + count_files(&entry.path(), "") } else { 1 })
        .sum()
}

fn check_growth(samples: &[Sample]) -> Outcome<bool> {
    let quarter = samples.len() / 4;
    if quarter == 0 {
        return Err(Failure::new("there were fewer than four turns, which show no growth"));
    }
    let median = |part: &[Sample], what: usize| {
        let mut values: Vec<u64> = part.iter().map(|sample| sample[what]).collect();
        values.sort_unstable();
        values[values.len() / 2]
    };
    let mut steady = true;
    for (what, (name, most)) in GROWTH.into_iter().enumerate() {
        let before = median(&samples[quarter..2 * quarter], what);
        let after = median(&samples[samples.len() - quarter..], what);
        let grew = after > before + most;
        print_line(&format!(
            "{name}: {before}, then {after}{}",
            if grew { ": this grows" } else { "" }
        ))?;
        steady &= !grew;
    }
    Ok(steady)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_noticed_and_noise_is_not() {
        let steady: Vec<Sample> = (0..40).map(|n| [20 + n % 3, 9000 + n % 7 * 100, 30]).collect();
        assert!(check_growth(&steady).unwrap());
        let leaks: Vec<Sample> = (0..40).map(|n| [20 + n, 9000, 30]).collect();
        assert!(!check_growth(&leaks).unwrap());
        assert!(check_growth(&steady[..3]).is_err());
    }
}
