//! Tests the parsing of user data. `engine/prepare/seed/additions/tests.rs` compares the results with cloud-init
//! itself.

use std::io::Write;

use super::*;

fn read(text: &str) -> Result<Vec<UserPart>> {
    UserData { parts: vec![text.to_owned()], ..UserData::default() }.read().map(|parts| parts.user)
}

fn packed(text: &str) -> UserPart {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(text.as_bytes()).unwrap();
    UserPart {
        content_type: "application/x-gzip".into(),
        content: gzip.finish().unwrap(),
        ..UserPart::default()
    }
}

#[test]
fn each_form_is_read_however_it_was_saved() {
    for text in [
        "#Cloud-Config\nruncmd:\n  - id\n",
        include_str!("../../../tests/cases/jinja.yaml"),
        include_str!("../../../tests/cases/multipart.txt"),
        "#cloud-config-archive\n- content: |\n    runcmd: [id]\n",
        "MIME-Version: 1.0\nContent-Transfer-Encoding: quoted-printable\n\n=23cloud-config\nruncmd=3A [id]\n",
        &mime::message([&packed("#cloud-config\nruncmd: [id]")]),
    ] {
        let config = read(text).unwrap().remove(0).config;
        assert!(config.keys().eq(["runcmd"]), "{text}");
        for saved in crate::base::text::editor_variants(text) {
            match read(&saved) {
                Ok(parts) => assert_eq!(parts[0].config, config, "{saved:?}"),
                Err(e) => {
                    assert!(saved.contains('\t') && e.line().contains("tab"), "{saved:?}: {e:?}");
                }
            }
        }
    }
    assert_eq!(read("\u{feff}\r\n#!/bin/sh\r\nid\r\n").unwrap()[0].content, b"#!/bin/sh\nid\n");
    assert_eq!(read("#!/bin/sh\necho 'a\r\n'").unwrap()[0].content, b"#!/bin/sh\necho 'a\r\n'");
}

#[test]
fn what_would_be_dropped_or_is_past_a_limit_is_refused() {
    let config = |text: &str| format!("#cloud-config\n{text}");
    let chain =
        (0..99).map(|n| format!("a{0}: &a{0} [*a{n}]\n", n + 1)).collect::<Vec<_>>().concat();
    let nested =
        (0..99).map(|n| format!("Content-Type: multipart/mixed; boundary={n}x\n\n--{n}x\n"));
    let twice = "- {filename: a, content: '#!/bin/sh'}\n".repeat(2);
    for (text, said) in [
        (include_str!("../../../tests/cases/trailing-tab.yaml").to_owned(), "line 3"),
        (
            include_str!("../../../tests/cases/aliases.yaml").to_owned(),
            "the limit is 100000 values",
        ),
        (config(&"[".repeat(200_000)), "64 levels"),
        (config(&"- ".repeat(100_000)), "64 levels"),
        (config(&format!("a0: &a0 x\n{chain}")), "64 levels"),
        (config("a: &a [*a]"), "contains itself"),
        (config("a: 1\na: 2"), "line 3"),
        (config("a: 1\n---\nb: 2"), "second document"),
        (config("runcmd: id"), "`runcmd` in line 2 is not a list"),
        (config("power_state: {mode: poweroff}"), "would shut down the VM"),
        (nested.collect::<Vec<_>>().concat(), "8 levels"),
        (mime::message([&packed(&"#".repeat(1 << 20))]), "too large"),
        (mime::message(vec![&packed(&" ".repeat(BYTES_MAX)); 9]), "too large"),
        (format!("#cloud-config-archive\n{twice}"), "two scripts"),
        ("Content-Type: multipart/mixed; boundary=A\n\n--B\n".to_owned(), "boundary"),
        (" \n".to_owned(), "empty"),
    ] {
        let error = read(&text).unwrap_err();
        assert!(error.line().contains(said) && error.hint_text().is_some(), "{said}: {error:?}");
    }
}

#[test]
fn what_a_release_has_stored_still_reaches_its_guest() {
    let text = include_str!("../../../tests/cases/trailing-tab.yaml");
    let stored = UserData { parts: vec![text.to_owned()], ..UserData::default() };
    stored.check().unwrap();
    assert_eq!(stored.read_stored().user[0].content, text.as_bytes());
}

#[test]
fn a_cloud_config_with_only_comments_is_accepted() {
    for text in
        ["#cloud-config", "#cloud-config\n# packages: [nginx]\n", "#cloud-config\n---\n# none\n"]
    {
        assert!(read(text).unwrap()[0].config.is_empty(), "{text}");
    }
    assert!(read("#cloud-config\npackages nginx").is_err());
}
