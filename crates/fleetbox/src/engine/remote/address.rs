//! Parses `FLEETBOX_HOST`: one address, or several separated by commas.

use std::collections::BTreeSet;

use super::pod::address::PodAddress;
use super::route::HostRoute;
use super::ssh::SshRoute;
use crate::base::error::{Error, ErrorKind, Result};

const HOSTS_MAX: usize = 256;
const SCHEMES: [&str; 3] = ["exec:", "ssh://", "k8s://"];

pub(in crate::engine) enum HostAddress {
    Single { text: String, route: HostRoute },
    Pods(Box<PodAddress>),
}

impl HostAddress {
    /// The result is never empty, and has no duplicates.
    pub(in crate::engine) fn parse_list(list: &str) -> Result<Vec<Self>> {
        let mut texts = split(list);
        if texts.len() > HOSTS_MAX {
            return Err(invalid(list, format!("list at most {HOSTS_MAX} hosts")));
        }
        let mut seen = BTreeSet::new();
        texts.retain(|text| seen.insert(*text));
        texts
            .into_iter()
            .map(|text| Self::parse(text).map_err(|hint| invalid(text, hint)))
            .collect()
    }

    /// Parses one address. The error is a hint that tells the user the correct syntax.
    fn parse(text: &str) -> Result<Self, String> {
        let route = if text.starts_with("k8s://") {
            return Ok(Self::Pods(PodAddress::parse(text)?.into()));
        } else if let Some(rest) = text.strip_prefix("ssh://") {
            HostRoute::Ssh(SshRoute::parse(rest)?)
        } else if let Some(line) = text.strip_prefix("exec:").filter(|line| !line.is_empty()) {
            HostRoute::Shell(line.to_owned())
        } else {
            let hint = "use ssh://[user@]host[:port], k8s://[context/]namespace, or exec: followed by a shell command";
            return Err(hint.to_owned());
        };
        Ok(Self::Single { text: text.to_owned(), route })
    }
}

/// A shell line may contain commas, so a comma only separates addresses if a scheme follows it.
fn split(list: &str) -> Vec<&str> {
    let mut texts = Vec::new();
    let mut start = 0;
    for (comma, _) in list.match_indices(',') {
        let rest = list[comma + 1..].trim_start();
        if SCHEMES.iter().any(|scheme| rest.starts_with(scheme)) {
            texts.push(list[start..comma].trim());
            start = comma + 1;
        }
    }
    texts.push(list[start..].trim());
    texts
}

fn invalid(text: &str, hint: String) -> Error {
    Error::new(ErrorKind::InvalidSetting, format!("\"{text:.200}\" is not a valid host address"))
        .hint(hint)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_list_splits_at_commas_before_any_scheme() {
        let list = " ssh://a, exec:echo 1,2 ,\n k8s://n";
        assert_eq!(super::split(list), ["ssh://a", "exec:echo 1,2", "k8s://n"]);
    }
}
