//! The entry points for fuzzing: one target for each kind of input that comes from a guest, an image, a VMM, a peer or
//! a user. They require the feature `unstable-fuzz`, and are not covered by semver.
//!
//! A target takes arbitrary bytes, and panics if it finds a bug. Most targets are defined next to the code that they
//! test. The two for text that users write are defined here.

use std::path::Path;

use crate::api::cluster::FaultPlan;
use crate::api::derive::recipe_of_text;
use crate::base::error::Result;
use crate::model::policy::Destination;
use crate::model::user_data::{self, UserData, mime};

/// A target's name, and the function that checks one input.
pub type Target = (&'static str, fn(&[u8]));

/// All targets, sorted by name.
pub const TARGETS: &[Target] = &[
    ("agent_reply", crate::ssh::agent::wire::fuzz),
    ("block_server", crate::holder::backend::fuzz_block_server),
    ("boot_files", crate::disk::kernel::fuzz_boot_files),
    ("bundle", crate::testing::bundle::fuzz),
    ("client_replies", crate::testing::search::fault_test::fuzz_replies),
    ("cluster_agent", crate::testing::search::fuzz::cluster_agent),
    ("console", crate::engine::diagnose::fuzz),
    ("container_archive", crate::container::fuzz),
    ("control", crate::control::frame::fuzz),
    ("copies", crate::ssh::copy::fuzz),
    ("dns", crate::holder::net::fuzz::dns),
    ("frame", crate::holder::net::fuzz::frame),
    ("gateway", crate::holder::net::fuzz::gateway),
    ("health", crate::api::health::fuzz::logs),
    ("http", crate::base::http::fuzz),
    ("identity_line", crate::holder::net::fuzz::identity_line),
    ("image", crate::disk::kernel::fuzz_image),
    ("migration", crate::holder::backend::fuzz_migration),
    ("qcow2", crate::disk::qcow2::fuzz),
    ("qmp", crate::holder::backend::fuzz_qmp),
    ("records", crate::store::fuzz),
    ("relay", crate::holder::net::fuzz::relay),
    ("saved_machine", crate::holder::backend::fuzz_saved_machine),
    ("segments", crate::holder::net::fuzz::segments),
    ("serve", crate::engine::remote::fuzz::dispatcher),
    ("shell", crate::api::inputs::shell::fuzz),
    ("user_data", user_data),
    ("words", words),
];

/// Runs the named target on one input.
///
/// # Panics
/// If the input reveals a bug, or if there is no such target.
pub fn run(target: &str, data: &[u8]) {
    let Some((_, check_input)) = TARGETS.iter().find(|(name, _)| *name == target) else {
        panic!("there is no target {target}");
    };
    check_input(data);
}

/// Fuzzes cloud-init user data. If it is accepted, the MIME message that the guest would receive must contain the same
/// parts. If it is rejected, the error must have a hint and be safe to print.
fn user_data(data: &[u8]) {
    let Ok(bytes) = user_data::unpacked(data.to_vec()) else { return };
    let Ok(text) = crate::base::text::decoded(&bytes) else { return };
    match (UserData { parts: vec![text], ..UserData::default() }).read() {
        Ok(parts) => {
            let message = mime::message(&parts.user);
            let reparsed = mime::MimeEntity::of(&message).parts().expect("the message has parts");
            assert!(
                reparsed
                    .iter()
                    .flat_map(mime::MimeEntity::content)
                    .eq(parts.user.into_iter().map(|part| part.content))
            );
        }
        Err(error) => {
            assert!(error.hint_text().is_some() && !error.report().contains('\u{1b}'), "{error:?}");
        }
    }
}

/// Fuzzes the small languages that users write. The first byte selects an image recipe, a fault plan or an egress
/// destination. Every error must quote the input, and a valid plan must survive being printed and parsed again.
fn words(data: &[u8]) {
    let Some((kind, text)) = data.split_first() else { return };
    let text = String::from_utf8_lossy(text);
    match kind % 3 {
        0 => assert_error_quotes_input(&text, recipe_of_text(&text, Path::new("/recipe"))),
        1 => {
            let plan = text.parse::<FaultPlan>();
            if let Ok(plan) = &plan {
                assert_eq!(plan.to_string().parse::<FaultPlan>().as_ref().ok(), Some(plan));
            }
            assert_error_quotes_input(&text, plan);
        }
        _ => assert_error_quotes_input(&text, text.parse::<Destination>()),
    }
}

/// If parsing `text` has failed, checks that the error is helpful: it is safe to print, has a hint, and quotes some
/// word of the input, so that the user can find the mistake.
fn assert_error_quotes_input<T>(text: &str, parsed: Result<T>) {
    /// An error may truncate a long word, so only this much of it has to appear.
    const QUOTED_BYTES_MIN: usize = 40;

    let Err(error) = parsed else { return };
    let report = error.report();
    assert!(!report.contains(|c: char| c.is_control() && c != '\n'), "{report:?}");
    assert!(error.hint_text().is_some(), "{report}");

    // Some input is not quoted literally: errors hide the credentials in URLs, and escape quotes, backslashes and
    // unusual characters. An error about a size limit need not quote anything.
    let is_shown_literally = |c: char| c.is_ascii_graphic() && !"\"'\\".contains(c);
    if text.contains("://")
        || report.contains("too large")
        || !text.chars().all(|c| is_shown_literally(c) || c.is_ascii_whitespace())
    {
        return;
    }

    // Input that consists only of comments contains nothing to quote.
    let lines = text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#'));
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
    if words.is_empty() {
        return;
    }

    let messages = [error.to_string(), error.causes().join(" ")].join(" ");
    let is_quoted = |part: &str| messages.contains(&part[..part.len().min(QUOTED_BYTES_MIN)]);
    assert!(words.into_iter().flat_map(word_parts).any(is_quoted), "{text:?}: {report}");
}

/// The parts of an ASCII word that an error might quote by themselves: an item of a list, a setting's value, or a time
/// without its sign.
fn word_parts(word: &str) -> Vec<&str> {
    const SEPARATORS: [char; 4] = [',', '/', '+', '='];

    // A part begins at the start of the word, or after a separator.
    let mut suffixes = vec![word];
    for (index, _) in word.match_indices(SEPARATORS) {
        suffixes.push(&word[index + 1..]);
    }

    // It ends at the next separator. Its first character may be a separator itself, because a misplaced separator may
    // be exactly what the error is about.
    let mut parts = Vec::new();
    for suffix in suffixes {
        if !suffix.is_empty() {
            let end = suffix[1..].find(SEPARATORS).map_or(suffix.len(), |index| index + 1);
            parts.push(&suffix[..end]);
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Random texts of a kind consist of these pieces, so that many are nearly valid.
    const PIECES: [&str; 3] = [
        "from debian-12\n|from |run |copy |copy a /b\n|env |A=|/x |'|\\\n|# |é |\u{1b}[2J|\n",
        "1s +1s isolate web\n|1s +1s link web |1s +1s |2h |+0.5ms |999999999999999999999|cut web db|partition |web |\
         kill |blackout |@leader |@follower-|\
         / |,|clock db --by=|-|--loss |--latency |--bandwidth |--seed |10% |9mbit |7 |\u{301}|\u{1b}[2J|# |\n",
        "*.|example.org|web|10.0.0.0|192.0.2.7|/8|/32|:443|:|.|-|é|\u{1b}[2J| |\n",
    ];

    #[test]
    fn no_random_text_is_a_finding() {
        let mut drawn = 0;
        let mut below = |end: usize| {
            drawn += 1;
            usize::try_from(crate::base::splitmix::after(7, drawn) % end as u64).unwrap()
        };
        for (kind, pieces) in (0..).zip(PIECES) {
            let pieces: Vec<&str> = pieces.split('|').collect();
            for _ in 0..10_000 {
                let text: String = (0..below(8)).map(|_| pieces[below(pieces.len())]).collect();
                words(&[&[kind], text.as_bytes()].concat());
            }
        }
        let forms = [
            "#cloud-config\n",
            "#cloud-config-archive\n",
            "## template: jinja\n",
            "Content-Type: multipart/mixed; boundary=B\n\n--B\n",
        ];
        let pieces = "a: ~- ~content: ~&a ~*a ~<<: ~[~]~{~}~'~\"~|\n ~\n~\r~\t~é~\u{1b}~!!binary ~\n--B\n~\n#!~=4~\
                      Content-Transfer-Encoding: quoted-printable\n";
        let pieces: Vec<&str> = pieces.split('~').chain(forms).collect();
        for form in forms.iter().cycle().take(20_000) {
            let text: String = (0..below(12)).map(|_| pieces[below(pieces.len())]).collect();
            user_data(format!("{form}{text}").as_bytes());
        }
    }
}
