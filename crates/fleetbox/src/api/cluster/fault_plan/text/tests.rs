//! Tests that plans survive formatting and parsing, and that invalid text is rejected with its line number.

use super::*;
use crate::base::error::ErrorKind;

fn written(text: &str) -> String {
    text.parse::<FaultPlan>().unwrap_or_else(|e| panic!("{}", e.report())).to_string()
}

#[test]
fn what_is_written_is_read_again() {
    let text = "# fleetbox fault plan, seed 18446744073709551615\n\
                0.000s +0.000000001s cut a b\n\
                1.200s +3.400s partition a,b / c / d\n\
                1.200s +1.000s isolate a\n\
                2.000s +90.000s link a b --latency 1s500ms --jitter 1ms --loss 10% \
                --duplicate 0.123456789012 --reorder 3% --corrupt 1% --bandwidth 1500kbit \
                --mtu 1400 --direction out --seed 7\n\
                2.000s +90.000s link a --bandwidth 2gbit\n\
                3.000s +1.000s power-cut a\n\
                3.000s +1.000s pause b\n\
                3.000s +1.000s clock c --by=-1h30m\n\
                4.000s +1.000s clock c --by=1s5ms\n\
                5.000s +1.000s damage a /data/*.log --kind old-block --seed 2\n\
                6.000s +1.000s cut-at-flush a b --nth 3 --from-kib 16 --torn 7\n\
                7.000s +1.000s cut-after-ack @leader\n";
    assert_eq!(written(text), text);
    assert_eq!(text.parse::<FaultPlan>().unwrap().seed(), Some(u64::MAX));
}

#[test]
fn hands_write_in_other_ways() {
    let text = "\n # my own\n  5m +1h30m clock a --by +90s\n 1 +250ms link a --loss=0.5\n\
                2.5s  +1s partition a, b/c\n";
    assert_eq!(
        written(text),
        "# fleetbox fault plan\n\
         1.000s +0.250s link a --loss 50%\n\
         2.500s +1.000s partition a,b / c\n\
         300.000s +5400.000s clock a --by=1m30s\n"
    );
    for saved in crate::base::text::editor_variants(text) {
        assert_eq!(written(&saved), written(text), "{saved:?}");
    }
    assert_eq!(FaultPlan::from_file("tests/cases/cr.plan").unwrap().steps().len(), 1);
    for (text, said) in [(TITLE, "no step"), (&"1 +1 cut a b\n".repeat(99_999), "too large")] {
        assert!(text.parse::<FaultPlan>().unwrap_err().line().contains(said));
    }
}

#[test]
fn what_is_wrong_is_said_with_its_line() {
    for (line, said) in [
        ("1s", "incomplete"),
        ("1s 2s isolate a", "is not a duration starting with +"),
        ("1s + isolate a", "\"+\" is not a duration starting with +"),
        ("1x +2s isolate a", "not a duration"),
        ("-1s +2s isolate a", "not a duration"),
        ("1.s.2s +2s isolate a", "not a duration"),
        ("99999999999999999999s +2s isolate a", "too long"),
        ("1s +0s isolate a", "zero duration"),
        ("1s +200h isolate a", "a week"),
        ("1s +2s explode a", "not a kind of fault"),
        ("1s +2s isolate a b", "invalid arguments for isolate"),
        ("1s +2s isolate", "invalid arguments for isolate"),
        ("1s +2s cut a a", "names a twice"),
        ("1s +2s partition a,b", "two non-empty groups"),
        ("1s +2s partition a / b,a", "names a twice"),
        ("1s +2s link a", "no link impairment"),
        ("1s +2s link a --loss 110%", "not a percentage or fraction"),
        ("1s +2s link a --loss nan", "not a percentage or fraction"),
        ("1s +2s link a --latency 2h", "a latency of 2h"),
        ("1s +2s link a --fire 2h", "unknown link option \"--fire\""),
        ("1s +2s link a --loss 1% --loss 2%", "more than once"),
        ("1s +2s link a loss 1%", "not expected here"),
        ("1s +2s link a --latency", "\"--latency\" has no value"),
        ("1s +2s link a --bandwidth 5", "not a bandwidth"),
        ("1s +2s link a --loss 1% --seed x", "not a seed"),
        ("1s +2s link a --mtu -1", "not an mtu"),
        ("1s +2s link a --loss 1% --direction up", "not a direction"),
        ("1s +2s clock a", "invalid arguments for clock"),
        ("1s +2s clock a --by 0s", "jump by 0 ms"),
        ("1s +2s clock a --by 120years", "jump by"),
        ("1s +2s damage a", "invalid arguments for damage"),
        ("1s +2s damage a log --kind melt", "not a kind of damage"),
        ("1s +2s cut-at-flush a --nth 0", "flush number 0"),
        ("1s +2s cut-at-flush --nth 1", "has no members"),
        ("1s +2s blackout ,", "has no members"),
        ("1s +2s cut-after-ack a --nth 1", "unknown cut-after-ack option"),
        ("1s +2s isolate ../a", "../a"),
    ] {
        let error = format!("# x\n\n{line}").parse::<FaultPlan>().unwrap_err();
        assert!(error.message().contains("line 3"), "{line}: {}", error.report());
        assert!(error.causes().concat().contains(said), "{line}: {}", error.report());
        assert!(error.hint_text().is_some(), "{line}: {}", error.report());
    }
}

#[test]
fn every_list_of_members_allows_spaces_around_its_commas() {
    for fault in ["blackout", "cut-at-flush", "cut-after-ack", "partition c /"] {
        let parse = |list| format!("1s +2s {fault} {list}").parse::<FaultPlan>().unwrap();
        for list in ["a,b", "a, b", "a ,b", "a , b"] {
            assert_eq!(parse(list), parse("a b"), "{fault} {list}");
        }
    }
}

#[test]
fn steps_that_do_not_get_along_are_refused() {
    for (text, said) in [
        ("1s +5s power-cut a\n3s +1s pause a", "still affected by"),
        ("1s +5s pause a\n3s +1s clock a --by 1s", "still affected by"),
        ("1s +5s clock a --by 1s\n3s +1s power-cut a", "still affected by"),
        (
            "3s +1s isolate a\n1s +5s power-cut a",
            "is still affected by `1.000s +5.000s power-cut a`",
        ),
        ("1s +5s power-cut a\n3s +1s cut b a", "still affected by"),
    ] {
        let error = text.parse::<FaultPlan>().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSpec);
        assert!(error.message().contains("line ") && error.line().contains(said), "{error:?}");
    }
    for text in [
        "1s +5s power-cut a\n6s +1s pause a",
        "1s +5s isolate a\n3s +1s power-cut a",
        "1s +5s pause a\n3s +1s isolate a",
        "1s +5s power-cut a\n3s +1s power-cut b",
    ] {
        assert!(text.parse::<FaultPlan>().is_ok(), "{text}");
    }
}
