//! Signs a macOS executable, and checks the properties that a Mac needs in order to run it.

use std::collections::BTreeSet;
use std::path::Path;

use super::DEPLOYMENT_TARGET;
use super::toolchain::{LIBRARIES, Toolchain};
use crate::failure::{Failure, Outcome};
use crate::process;

/// The library signs its own copies of an executable with the same file.
const ENTITLEMENTS: &str = "crates/fleetbox/src/engine/choose/entitlements.plist";
/// Every Rust program may link these, so [`LIBRARIES`] does not list them.
const BASE_LIBRARIES: [&str; 3] =
    ["/usr/lib/libSystem.B.dylib", "/usr/lib/libiconv.2.dylib", "/usr/lib/libcharset.1.dylib"];

/// Writes a copy of the program with an ad hoc signature, which needs no certificate.
pub(super) fn sign(tools: &Toolchain, program: &Path, signed: &Path) -> Outcome<()> {
    let mut rcodesign = tools.command("rcodesign");
    rcodesign.args(["sign", "--binary-identifier", "fleetbox"]);
    rcodesign.arg("--entitlements-xml-file").arg(tools.root.join(ENTITLEMENTS));
    process::run(rcodesign.args([program, signed]))?;
    Ok(())
}

/// Checks the program's architecture, minimum macOS version, signature and libraries.
pub(super) fn verify(tools: &Toolchain, program: &Path, target: &str) -> Outcome<()> {
    let inspect = |tool: &str, options: &[&str]| {
        process::stdout(tools.command(tool).args(options).arg(program))
    };
    let require = |output: &str, text: &str| {
        if output.contains(text) {
            return Ok(());
        }
        Err(Failure::new(format!("{} lacks \"{text}\"", program.display())))
    };

    let headers = inspect("llvm-objdump", &["--macho", "--private-headers"])?;
    require(&headers, if target.starts_with("aarch64") { "ARM64" } else { "X86_64" })?;
    require(&headers, &format!("minos {DEPLOYMENT_TARGET}"))?;
    // This section contains the hook that runs before `main` and turns the program into a holder or a VMM.
    require(&headers, "S_MOD_INIT_FUNC_POINTERS")?;

    let signature = inspect("rcodesign", &["print-signature-info"])?;
    require(&signature, "ADHOC")?;
    require(&signature, "<key>com.apple.security.virtualization</key>")?;

    // The first line names the program. Each of the others begins with the path of a library.
    let listing = inspect("llvm-objdump", &["--macho", "--dylibs-used"])?;
    let paths = listing.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    let used: BTreeSet<_> = paths.filter(|path| !BASE_LIBRARIES.contains(path)).collect();
    let expected: BTreeSet<_> = LIBRARIES.lines().filter(|line| line.starts_with('/')).collect();
    if used != expected {
        let program = program.display();
        return Err(Failure::new(format!("{program} links {used:?}, not {expected:?}")));
    }
    Ok(())
}
