//! Owns signing a program for macOS, and reading back what a Mac would look at before it runs it. It must not build.

use std::collections::BTreeSet;
use std::path::Path;

use super::DEPLOYMENT_TARGET;
use super::toolchain::{LIBRARIES, Toolchain};
use crate::failure::{Failure, Outcome};
use crate::process;

/// The library signs its own copies with the same file.
const ENTITLEMENTS: &str = "crates/fleetbox/src/engine/choose/entitlements.plist";
/// Every Rust program may link these.
const BASE_LIBRARIES: [&str; 3] =
    ["/usr/lib/libSystem.B.dylib", "/usr/lib/libiconv.2.dylib", "/usr/lib/libcharset.1.dylib"];

/// Writes a copy of the program that is signed ad hoc.
pub(super) fn sign(tools: &Toolchain, program: &Path, signed: &Path) -> Outcome<()> {
    let mut sign = tools.command("rcodesign");
    sign.args(["sign", "--binary-identifier", "fleetbox", "--entitlements-xml-file"]);
    process::run(sign.arg(tools.root.join(ENTITLEMENTS)).args([program, signed])).map(drop)
}

/// Checks the program's processor, oldest system, libraries and signature.
pub(super) fn verify(tools: &Toolchain, program: &Path, target: &str) -> Outcome<()> {
    let ask = |tool: &str, words: &[&str]| -> Outcome<String> {
        let said = process::run(tools.command(tool).args(words).arg(program))?;
        Ok(String::from_utf8_lossy(&said.stdout).into_owned())
    };
    let headers = ask("llvm-objdump", &["--macho", "--private-headers"])?;
    let signature = ask("rcodesign", &["print-signature-info"])?;
    let processor = if target.starts_with("aarch64") { "ARM64" } else { "X86_64" };
    let wrong = |what: String| Err(Failure::new(format!("{} {what}", program.display())));
    for (text, wanted) in [
        (&headers, processor),
        (&headers, &format!("minos {DEPLOYMENT_TARGET}")),
        // The hook that makes it a holder or a VMM is in this section.
        (&headers, "S_MOD_INIT_FUNC_POINTERS"),
        (&signature, "ADHOC"),
        (&signature, "<key>com.apple.security.virtualization</key>"),
    ] {
        if !text.contains(wanted) {
            return wrong(format!("lacks \"{wanted}\""));
        }
    }
    let used = ask("llvm-objdump", &["--macho", "--dylibs-used"])?;
    let used = used.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    let used: BTreeSet<_> = used.filter(|library| !BASE_LIBRARIES.contains(library)).collect();
    let expected: BTreeSet<_> = LIBRARIES.lines().filter(|line| line.starts_with('/')).collect();
    if used == expected { Ok(()) } else { wrong(format!("links {used:?}, not {expected:?}")) }
}
