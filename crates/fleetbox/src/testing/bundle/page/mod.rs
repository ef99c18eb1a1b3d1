//! Renders the failure page: a single HTML file with the failure message, a `timeline`, and the logs of each VM. The
//! pages of crash tests and fault tests reuse its [`head`].
//!
//! Much of the text comes from guests, and must never become markup. So all of it goes through [`escaped`], and as a
//! second defence the page has a content security policy that allows no scripts. Writing to a `String` cannot fail, so
//! the results of `write!` are ignored.

mod timeline;

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use data_encoding::BASE64;

use super::TestRecord;
use super::event::BundleEvent;
use super::gather::VmEvidence;
use crate::base::digest::Sha256;
use crate::base::timings::Timings;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::secrets;

/// How much of each file the page shows, in bytes. The complete files are in the bundle.
const FILE_BYTES_MAX: usize = 256 * 1024;
/// The files that the page shows, in this order.
const SHOWN_FILES: &[&str] = &[
    "error.txt",
    "blocked-tasks.txt",
    "container.log",
    "console.log",
    "journal.txt",
    "kernel.txt",
    "units.txt",
    "processes.txt",
    "network.txt",
    "memory-and-disks.txt",
    "cloud-init.txt",
    "monitor.log",
    "holder.log",
];

const STYLE: &str = include_str!("style.css");

/// Everything that a failure page shows.
pub(super) struct PageContent<'a> {
    pub record: &'a TestRecord,
    pub failure: &'a str,
    pub evidence: &'a [VmEvidence],
    pub events: &'a [BundleEvent],
}

pub(super) fn render(content: &PageContent<'_>) -> String {
    let mut html = head(&content.record.test, content.record.began, content.failure);

    html.push_str("<nav><a href=\"REPRODUCE.md\">how to reproduce</a>");
    for (number, member) in content.evidence.iter().enumerate() {
        let _ = write!(html, "<a href=\"#m{number}\">{}</a>", escaped(&member.vm));
    }
    html.push_str("</nav>\n<h2>Timeline</h2>\n");
    timeline::draw(&mut html, content);

    for (number, member) in content.evidence.iter().enumerate() {
        write_vm_section(&mut html, number, member);
    }
    html.push_str("</html>\n");
    html
}

/// The Content Security Policy (Level 3) of the page. It allows only the page's own style sheet, identified by its
/// digest: no scripts, not even inline ones, no forms, and no change of the base URL.
fn content_security_policy() -> String {
    let digest = BASE64.encode(&Sha256::digest(STYLE.as_bytes()));
    format!("default-src 'none'; style-src 'sha256-{digest}'; base-uri 'none'; form-action 'none'")
}

/// Writes one VM's state, properties, startup time and logs. `number` is the anchor that the navigation links to.
fn write_vm_section(html: &mut String, number: usize, member: &VmEvidence) {
    let vm = escaped(&member.vm);
    let state = escaped(&member.state);
    let _ = writeln!(html, "<h2 id=\"m{number}\">{vm} <span class=\"dim\">{state}</span></h2>");

    let mut facts = Vec::new();
    for (name, value) in &member.facts {
        if !value.is_empty() {
            facts.push(escaped(&format!("{name} {value}")));
        }
    }
    let _ = writeln!(html, "<p class=\"dim\">{}</p>", facts.join(" · "));
    write_startup(html, member);

    for file in SHOWN_FILES {
        let Some(text) = member.file_text(file) else { continue };
        if text.trim().is_empty() {
            continue;
        }
        // These files only have content in particular cases: a failed boot, a hang, or a VM with a container. They
        // start expanded, unlike the routine logs that every VM has.
        let is_expanded = matches!(*file, "error.txt" | "blocked-tasks.txt" | "container.log");
        let open = if is_expanded { " open" } else { "" };
        let _ = writeln!(
            html,
            "<details{open}><summary>{file}</summary><pre>{}</pre></details>",
            escaped(shown_tail(&text))
        );
    }

    // A `.missing` file says why some evidence could not be collected.
    for (name, content) in member.files.iter().filter(|(name, _)| name.is_missing()) {
        let name = escaped(name.as_str());
        let reason = escaped(&content.to_string());
        let _ = writeln!(html, "<p><b>{name}</b>: {reason}</p>");
    }
}

/// Writes a bar for each stage of the VM's start, and its boot report.
fn write_startup(html: &mut String, member: &VmEvidence) {
    let stages = member.timings.as_ref().map_or_default(Timings::stages);
    let longest = stages.iter().map(|(_, duration)| *duration).max().unwrap_or_default();
    if longest > Duration::ZERO {
        html.push_str("<h3>Startup time</h3><div class=\"bars\">");
        for (stage, duration) in stages.iter().filter(|(_, duration)| !duration.is_zero()) {
            let seconds = duration.as_secs_f64();
            let percent = 100.0 * seconds / longest.as_secs_f64();
            // The bar is an SVG shape, because the content security policy forbids a `style` attribute with its width.
            let _ = write!(
                html,
                "<span>{stage}</span><svg viewBox=\"0 0 100 1\" preserveAspectRatio=\"none\">\
                 <rect width=\"{percent:.1}\" height=\"1\"/></svg><span>{seconds:.2} s</span>"
            );
        }
        html.push_str("</div>\n");
    }

    if let Some(report) = &member.boot {
        let _ = writeln!(
            html,
            "<details><summary>boot report</summary><pre>{}</pre></details>",
            escaped(&report.to_string())
        );
    }
}

/// The last [`FILE_BYTES_MAX`] bytes of a text, or slightly fewer if that would split a character.
fn shown_tail(text: &str) -> &str {
    let start = text.ceil_char_boundary(text.len().saturating_sub(FILE_BYTES_MAX));
    &text[start..]
}

/// Escapes text for use between tags or in a double-quoted attribute. It also masks secrets, and makes control
/// characters visible.
pub(crate) fn escaped(text: &str) -> String {
    harmless(secrets::redacted(text).as_bytes())
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
        .replace('\'', "&#39;")
}

/// The beginning of a page: its policy, style sheet and title, and the failure message.
pub(crate) fn head(test: &str, began: SystemTime, failure: &str) -> String {
    let mut html = String::with_capacity(1 << 16);
    let test = escaped(&harmless(test.as_bytes()));
    let _ = write!(
        html,
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
         <meta http-equiv=\"Content-Security-Policy\" content=\"{}\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{test}</title>\
         <style>{}</style>\n<h1>{test}</h1>\n<p class=\"dim\">started {}, fleetbox {}</p>\n\
         <div class=\"failure\">{}</div>\n",
        content_security_policy(),
        STYLE,
        humantime::format_rfc3339_seconds(began),
        env!("CARGO_PKG_VERSION"),
        escaped(&harmless(failure.as_bytes())),
    );
    html
}

#[cfg(test)]
mod tests;
