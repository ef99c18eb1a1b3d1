//! Owns the one error of a build for a host other than Linux and macOS. Without it the compiler would report each part of
//! unix that the library misses there. It also tells the library whether it is optimised.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(unoptimised)");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-cfg=unoptimised");
    }
    let system = std::env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    if let Some(error) = refusal(&system) {
        println!("cargo::error={error}");
    }
}

fn refusal(system: &str) -> Option<String> {
    let is_host = ["linux", "macos"].contains(&system);
    (!is_host).then(|| {
        format!(
            "fleetbox runs on Linux and macOS, not on {system}: build it for one of these, on Windows inside WSL 2"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::refusal;

    #[test]
    fn only_builds_for_known_hosts_are_accepted() {
        assert_eq!((refusal("linux"), refusal("macos")), (None, None));
        for other in ["windows", "freebsd", ""] {
            assert!(refusal(other).unwrap().contains("runs on Linux and macOS"), "{other}");
        }
    }
}
