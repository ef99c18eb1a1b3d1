//! Owns `cargo fleetbox …`: it becomes the `fleetbox` that was installed beside it. It must not do anything else.

use std::os::unix::process::CommandExt;

#[expect(clippy::disallowed_methods, reason = "the other program takes this process over")]
fn main() -> Result<(), String> {
    let fleetbox = std::env::current_exe().map_err(|e| e.to_string())?.with_file_name("fleetbox");
    // cargo gives the name of the subcommand first.
    let mut words = std::env::args_os().skip(1).peekable();
    words.next_if(|word| word == "fleetbox");
    let error = std::process::Command::new(&fleetbox).args(words).exec();
    Err(format!("cannot run {}: {error}", fleetbox.display()))
}
