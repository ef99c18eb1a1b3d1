//! Reads the replies of a long-lived client: `ID ok [VALUE...]`, `ID fail [WHY]` or `ID unknown [WHY]`.

use serde::Deserialize;

/// The exit code of a write that definitely had no effect. Few programs use it by accident.
pub(super) const NO_EFFECT: i32 = 99;

/// The end of a request to a member's agent.
#[derive(Deserialize)]
pub(super) struct MemberAnswer {
    pub id: u64,
    /// `None` if the agent had to end the command. `errors` then says why.
    pub code: Option<i32>,
    pub output: String,
    pub errors: String,
}

/// Returns what a command with the same outcome would have answered.
pub(super) fn parse_reply(line: &str) -> Option<MemberAnswer> {
    let (id, reply) = line.trim().split_once([' ', '\t'])?;
    let reply = reply.trim_start();
    let (outcome, rest) = reply.split_once([' ', '\t']).unwrap_or((reply, ""));
    let code = match outcome {
        "ok" => 0,
        "fail" => NO_EFFECT,
        "unknown" => 1,
        _ => return None,
    };
    Some(MemberAnswer {
        id: id.parse().ok()?,
        code: Some(code),
        output: rest.to_owned(),
        errors: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_ok_acknowledges() {
        for (line, code) in
            [("7 ok", 0), ("7\t ok 1 2\r", 0), ("7 fail not ok", NO_EFFECT), ("7 unknown", 1)]
        {
            assert_eq!(parse_reply(line).unwrap().code, Some(code), "{line}");
        }
        for line in ["", "ok", "7", "7 okay", "7 1 2", "ok 7", "-7 ok"] {
            assert!(parse_reply(line).is_none(), "{line}");
        }
    }
}
