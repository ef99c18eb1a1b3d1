//! The soak test, which looks for leaks.
//!
//! It repeats a fixed list of commands, a *turn*, on one cluster of two VMs. After each turn it samples the holder's
//! file descriptors and memory, and the number of files in the state directory. None of them may keep growing. Unlike
//! the rounds, it never kills the holder, since that would hide its leaks.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::cli::CampaignCli;
use super::leftovers::{self, Role, STATE_SUBDIRS};
use crate::failure::{Failure, Outcome};
use crate::fs;
use crate::process::print_line;

/// The commands of a turn. [`Names`] has the values of the placeholders.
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
/// Each turn ends by starting this command and killing it at once.
const KILLED_COMMAND: &str = "exec A -- sleep 60";

/// Something that is sampled after each turn.
struct Metric {
    name: &'static str,
    /// How much it may grow over the whole soak before that counts as a leak.
    growth_max: u64,
}

const METRICS: [Metric; 3] = [
    Metric { name: "descriptors", growth_max: 4 },
    Metric { name: "memory in KiB", growth_max: 8192 },
    Metric { name: "files", growth_max: 4 },
];

/// A value for each of the [`METRICS`].
type Sample = [u64; METRICS.len()];

/// The values of the placeholders in [`TURN`].
struct Names {
    /// `A` and `B`: the two VMs.
    vm_a: String,
    vm_b: String,
    /// `COPY`: a snapshot, and the prefix of its fork.
    copy: String,
    /// `SCRATCH`: a file on the host.
    scratch_file: String,
}

impl Names {
    /// Splits a command into its arguments, and fills in the placeholders.
    fn expand(&self, command: &str) -> Vec<String> {
        let expand_word = |word: &str| match word {
            "A" => self.vm_a.clone(),
            "B" => self.vm_b.clone(),
            "SCRATCH" => self.scratch_file.clone(),
            _ => word.replace("COPY", &self.copy).replace("A:", &format!("{}:", self.vm_a)),
        };
        command.split(' ').map(expand_word).collect()
    }
}

/// Runs turns for `duration`, and writes the samples to `target/soak-*.csv`. Returns false if something leaks.
pub(super) async fn run(root: &Path, cli: &CampaignCli, duration: Duration) -> Outcome<bool> {
    let scratch_dir = fs::temp_dir()?;
    let names = Names {
        vm_a: format!("{}-a", cli.prefix),
        vm_b: format!("{}-b", cli.prefix),
        copy: format!("{}-copy", cli.prefix),
        scratch_file: scratch_dir.path().join("services").display().to_string(),
    };
    cli.run(&cli.up_arguments(&[&names.vm_a, &names.vm_b])).await?;

    let kind = if cli.is_fake() { "fake" } else { "real" };
    let csv_file = root.join(format!("target/soak-{kind}.csv"));
    let mut csv_lines = vec!["seconds,descriptors,memory_kib,files\n".to_owned()];
    let mut samples = Vec::new();
    let began = Instant::now();
    while began.elapsed() < duration {
        run_turn(cli, &names).await?;
        let sample = take_sample(cli, &names.vm_a)?;
        samples.push(sample);

        // The file is written after each turn, so that it also exists if a later turn fails.
        let [descriptors, memory_kib, files] = sample;
        let seconds = began.elapsed().as_secs();
        csv_lines.push(format!("{seconds},{descriptors},{memory_kib},{files}\n"));
        fs::write(&csv_file, csv_lines.concat())?;
    }

    cli.run(&["rm", "--force", &names.vm_a, &names.vm_b]).await?;
    leftovers::wait_until_gone(cli, &cli.prefix).await?;
    print_line(&format!("{} turns; the samples are in {}", samples.len(), csv_file.display()))?;
    check_growth(&samples)
}

async fn run_turn(cli: &CampaignCli, names: &Names) -> Outcome<()> {
    for command in TURN {
        cli.run(&as_strs(&names.expand(command))).await?;
    }
    let mut child = cli.spawn(&as_strs(&names.expand(KILLED_COMMAND)))?;
    child.kill().await.map_err(Failure::context("cannot kill a command"))?;
    leftovers::wait_until_gone(cli, &names.copy).await
}

fn as_strs(strings: &[String]) -> Vec<&str> {
    strings.iter().map(String::as_str).collect()
}

/// Measures the cluster's holder, and counts the files of all of the campaign's VMs.
fn take_sample(cli: &CampaignCli, cluster: &str) -> Outcome<Sample> {
    let Some(holder) = leftovers::find_process(cluster, Role::Holder) else {
        return Err(Failure::new(format!("{cluster} has no holder")));
    };
    let descriptors = std::fs::read_dir(format!("/proc/{holder}/fd"))
        .map_err(Failure::context("cannot count the holder's descriptors"))?;
    let status = std::fs::read_to_string(format!("/proc/{holder}/status"))
        .map_err(Failure::context("cannot read the holder's memory"))?;
    let memory_kib = anonymous_memory_kib(&status).unwrap_or(0);

    let mut files = 0;
    for subdir in STATE_SUBDIRS {
        files += count_files(&cli.state_dir().join(subdir), &cli.prefix);
    }
    Ok([descriptors.count() as u64, memory_kib, files])
}

/// Parses a line such as `RssAnon: 1234 kB` in `/proc/PID/status`.
fn anonymous_memory_kib(status: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Counts the entries of `dir` whose names begin with `prefix`, and everything below those entries.
fn count_files(dir: &Path, prefix: &str) -> u64 {
    let mut count = 0;
    for entry in leftovers::entries(dir) {
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            count += 1;
            if entry.path().is_dir() {
                count += count_files(&entry.path(), "");
            }
        }
    }
    count
}

/// Prints how each metric has developed. Returns true if none has grown too much.
fn check_growth(samples: &[Sample]) -> Outcome<bool> {
    let quarter = samples.len() / 4;
    if quarter == 0 {
        return Err(Failure::new("there were fewer than four turns, which show no growth"));
    }
    // The first quarter is the warm-up, in which growth is normal. Medians keep single outliers from counting as a
    // leak.
    let early_samples = &samples[quarter..2 * quarter];
    let late_samples = &samples[samples.len() - quarter..];

    let mut is_steady = true;
    for (index, metric) in METRICS.iter().enumerate() {
        let early = median(early_samples, index);
        let late = median(late_samples, index);
        let has_grown = late > early + metric.growth_max;
        let remark = if has_grown { ": this grows" } else { "" };
        print_line(&format!("{}: {early}, then {late}{remark}", metric.name))?;
        is_steady &= !has_grown;
    }
    Ok(is_steady)
}

fn median(samples: &[Sample], metric_index: usize) -> u64 {
    let mut values: Vec<u64> = samples.iter().map(|sample| sample[metric_index]).collect();
    values.sort_unstable();
    values[values.len() / 2]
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
