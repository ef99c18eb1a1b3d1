//! Implements `cargo fleetbox ...` by replacing this process with the `fleetbox` that is installed beside it.

use std::os::unix::process::CommandExt;

#[expect(clippy::disallowed_methods, reason = "the other program takes this process over")]
fn main() -> Result<(), String> {
    let fleetbox = std::env::current_exe().map_err(|e| e.to_string())?.with_file_name("fleetbox");
    // cargo passes the subcommand's name as the first argument, so drop that.
    let mut words = std::env::args_os().skip(1).peekable();
    words.next_if(|word| word == "fleetbox");
    let error = std::process::Command::new(&fleetbox).args(words).exec();
    Err(format!("cannot run {}: {error}", fleetbox.display()))
}
