//! Tests that hostile text never becomes markup, wherever it appears on a failure page, and that a browser would load
//! nothing but the page's own style.

use std::time::SystemTime;

use super::super::event::EventKind;
use super::super::tree::FileName;
use super::*;

/// A text that tries to break out of every context in which text can be.
const HOSTILE: &str =
    "\"'></pre></title></style></svg><script>x()</script><img src=x onerror=y>\x1b[2J\u{202e}";

fn evidence() -> VmEvidence {
    VmEvidence {
        vm: format!("web{HOSTILE}"),
        dir: FileName::fixed("web"),
        state: format!("unknown: {HOSTILE}"),
        files: vec![
            (FileName::fixed("console.log"), HOSTILE.into()),
            (FileName::fixed("guest").missing(), HOSTILE.into()),
        ],
        boot: None,
        timings: None,
        facts: vec![("image", format!("debian-12{HOSTILE}"))],
    }
}

fn event(vm: Option<&str>, kind: EventKind) -> BundleEvent {
    BundleEvent {
        at: SystemTime::now(),
        vm: vm.map(ToOwned::to_owned),
        kind,
        text: HOSTILE.to_owned(),
        duration: Some(Duration::from_secs(1)),
        end: Some(HOSTILE.to_owned()),
        failed: true,
        stdout: HOSTILE.to_owned(),
        stderr: HOSTILE.to_owned(),
    }
}

/// A page with hostile text in every place that shows foreign text.
fn hostile() -> String {
    let record = TestRecord::new(HOSTILE);
    let evidence = evidence();
    let lane = Some(evidence.vm.as_str());
    let kinds =
        [EventKind::Command, EventKind::Vm, EventKind::Fault, EventKind::Heal, EventKind::Finding];
    let events: Vec<BundleEvent> = kinds
        .into_iter()
        .flat_map(|kind| [event(lane, kind), event(Some(HOSTILE), kind), event(None, kind)])
        .collect();
    render(&PageContent {
        record: &record,
        failure: HOSTILE,
        evidence: &[evidence],
        events: &events,
    })
}

#[test]
fn what_a_guest_says_is_text_and_never_markup() {
    let html = hostile();
    for word in ["<script", "<img", "</style></svg>", "\x1b", "\u{202e}", "\"'>"] {
        assert!(!html.contains(word), "{word:?} in {html}");
    }
    assert!(html.matches("&lt;script&gt;x()&lt;/script&gt;").count() > 40);
    assert!(html.contains("^[[2J\\u{202e}"));
    // The page contains only tags that this module writes.
    let ours = "!doctype html meta title style h1 h2 h3 p div nav a svg text line rect circle table thead \
                tbody tr th td code span b pre details summary";
    for tag in html.split('<').skip(1) {
        let name = tag.trim_start_matches('/').split([' ', '>', '/']).next().unwrap();
        assert!(ours.split(' ').any(|our| our == name), "<{tag}");
    }
}

#[test]
fn a_browser_loads_nothing_but_the_style_that_the_policy_names() {
    let html = hostile();
    let between = |before: &str, after: &str| {
        html.split_once(before).unwrap().1.split_once(after).unwrap().0.to_owned()
    };
    let digest = BASE64.encode(&Sha256::digest(between("<style>", "</style>").as_bytes()));
    assert_eq!(
        between("Content-Security-Policy\" content=\"", "\""),
        format!(
            "default-src 'none'; style-src 'sha256-{digest}'; base-uri 'none'; form-action 'none'"
        )
    );
    assert!(html.find("http-equiv") < html.find("<style>"));
    // The policy allows no style in an attribute, and the style loads nothing.
    assert!(!html.contains(" style=") && html.matches("<style").count() == 1);
    assert!(!STYLE.contains("url(") && !STYLE.contains("@import"));
}

#[test]
fn long_files_show_their_end() {
    let text = format!("{}\u{e4}{}", "x".repeat(10), "y".repeat(FILE_BYTES_MAX - 1));
    assert_eq!(shown_tail(&text).len(), FILE_BYTES_MAX - 1);
    assert_eq!(shown_tail("short"), "short");
}
