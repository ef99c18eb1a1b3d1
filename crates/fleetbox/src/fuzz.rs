//! Owns the entry points for fuzzing: a function for each kind of input that comes from a guest, an image, a VMM,
//! a peer or a user. They need the feature `unstable-fuzz` and semver does not cover them. It must not know its caller.

use std::path::Path;

use crate::api::cluster::FaultPlan;
use crate::api::derive::recipe_of_text;
use crate::base::error::Result;
use crate::model::policy::Destination;
use crate::model::user_data::{self, UserData, mime};

/// A target: its name, and the function that takes one input and panics on a finding.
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

/// Passes the input to the target of that name.
///
/// # Panics
/// On a finding, and if there is no such target.
pub fn run(target: &str, data: &[u8]) {
    let found = TARGETS.iter().find(|(name, _)| *name == target);
    let (_, take) = found.unwrap_or_else(|| panic!("there is no target {target}"));
    take(data);
}

/// Reads user data. The message that the guest gets has the same parts.
fn user_data(data: &[u8]) {
    let Ok(Ok(text)) =
        user_data::unpacked(data.to_vec()).map(|bytes| crate::base::text::decoded(&bytes))
    else {
        return;
    };
    match (UserData { parts: vec![text], ..UserData::default() }).read() {
        Ok(parts) => {
            let message = mime::message(&parts.user);
            let again = mime::MimeEntity::of(&message).parts().expect("the message has parts");
            assert!(
                again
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

/// Parses what users write: a recipe, a fault plan or a destination of egress, by the first byte. An error names a word
/// of the text, and a plan that is written and read again is equal.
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

fn assert_error_quotes_input<T>(text: &str, parsed: Result<T>) {
    let Err(error) = parsed else { return };
    let report = error.report();
    assert!(!report.contains(|c: char| c.is_control() && c != '\n'), "{report:?}");
    assert!(error.hint_text().is_some(), "{report}");
    let lines = text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#'));
    let mut words = lines.flat_map(str::split_whitespace).peekable();
    // An error shows these characters in another form, and it hides credentials.
    let is_shown = |c: char| c.is_ascii_graphic() && !"\"'\\".contains(c);
    if text.contains("://")
        || report.contains("too large")
        || !text.chars().all(|c| is_shown(c) || c.is_ascii_whitespace())
    {
        return;
    }
    // A long word is shown in part.
    let said = [error.to_string(), error.causes().join(" ")].join(" ");
    let is_said = |word: &str| said.contains(&word[..word.len().min(40)]);
    assert!(
        words.peek().is_none() || words.flat_map(word_parts).any(is_said),
        "{text:?}: {report}"
    );
}

/// An error may show only one part of an ASCII word: an item of a list, a setting's value, or a time without its sign.
/// A part's first character can be any, because a misplaced separator may be just what is wrong.
fn word_parts(word: &str) -> impl Iterator<Item = &str> {
    const SEPARATORS: [char; 4] = [',', '/', '+', '='];
    let after_separators = word.match_indices(SEPARATORS).map(|(index, _)| &word[index + 1..]);
    std::iter::once(word).chain(after_separators).filter(|rest| !rest.is_empty()).map(|rest| {
        let end = rest[1..].find(SEPARATORS).map_or(rest.len(), |index| index + 1);
        &rest[..end]
    })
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
