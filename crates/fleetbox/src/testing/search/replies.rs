//! Parses the replies of a long-lived client: `ID ok [VALUE...]`, `ID fail [REASON]` or `ID unknown [REASON]`.
//!
//! A fault test either runs a shell command for each operation, or sends each operation as a line to a *long-lived
//! client*, a program of the user's that keeps running. A reply is converted to the exit code and output that a command
//! would have produced, so that the rest of the test can treat both alike.
//!
//! Each reply repeats its request's ID. If replies were matched by their order, one stray line would shift all later
//! ones, and could turn a refusal into an acknowledgement.

use serde::Deserialize;

/// The exit code of a write that definitely had no effect. Few programs use it by accident.
pub(super) const NO_EFFECT: i32 = 99;
/// The exit code that stands for the reply `unknown`. Any code other than 0 and [`NO_EFFECT`] has that meaning.
const UNKNOWN_OUTCOME: i32 = 1;

/// The result of a request to the cluster agent, in the form of a command's result.
#[derive(Deserialize)]
pub(super) struct MemberAnswer {
    /// The ID of the request.
    pub id: u64,
    /// The exit code, or `None` if the agent had to abort the command. `errors` then says why.
    pub code: Option<i32>,
    pub output: String,
    pub errors: String,
}

/// Returns the answer that a command with the same outcome would have given, or `None` if the line is not a reply.
pub(super) fn parse_reply(line: &str) -> Option<MemberAnswer> {
    let (id, reply) = line.trim().split_once([' ', '\t'])?;
    let reply = reply.trim_start();
    let (outcome, rest) = reply.split_once([' ', '\t']).unwrap_or((reply, ""));
    let code = match outcome {
        "ok" => 0,
        "fail" => NO_EFFECT,
        "unknown" => UNKNOWN_OUTCOME,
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
