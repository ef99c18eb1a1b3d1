//! Commits keys to a storage library, or looks for them. `c/main.c` and `duckdb.sh` have the same commands.
//!
//! ```text
//! storage-survey LIBRARY create       creates the store with the key 0
//! storage-survey LIBRARY put KEY...   commits each key, marks it if that succeeds, and closes the store
//! storage-survey LIBRARY die KEY...   the same, but exits without closing the store
//! storage-survey LIBRARY get KEY...   fails unless each key has its value
//! ```

mod stores;

use std::process::{Command, exit};

use stores::{Result, Store};

/// More than a page, so that the next commit does not write all of this one again.
const VALUE_BYTES: usize = 6000;

/// Bytes that depend on the key and do not compress.
fn value_of(key: &str) -> Vec<u8> {
    let mut state = key.bytes().fold(1_u32, |state, byte| state.wrapping_mul(31) ^ u32::from(byte));
    let next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(next).take(VALUE_BYTES).collect()
}

/// Goes on after an error, as a server would with its next request.
fn put(store: &dyn Store, keys: &[String]) -> Result<()> {
    for key in keys {
        match store.commit(key, &value_of(key)) {
            Ok(()) => assert!(Command::new("mark").arg(key).status()?.success()),
            Err(e) => eprintln!("cannot commit {key}: {e}"),
        }
    }
    Ok(())
}

fn get(store: &dyn Store, keys: &[String]) -> Result<()> {
    for key in keys {
        match store.get(key)? {
            None => return Err(format!("key {key} is lost").into()),
            Some(value) if value != value_of(key) => {
                return Err(format!("key {key} has a wrong value").into());
            }
            Some(_) => {}
        }
    }
    Ok(())
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [library, command, keys @ ..] = &arguments[..] else {
        return Err("usage: storage-survey LIBRARY create|put|die|get KEY...".into());
    };
    let store = stores::open(library).map_err(|e| format!("cannot open the store: {e}"))?;
    match command.as_str() {
        "create" => store.commit("0", &value_of("0")),
        "put" => put(&*store, keys),
        "die" => {
            put(&*store, keys)?;
            exit(0)
        }
        "get" => get(&*store, keys),
        _ => Err(format!("there is no command {command}").into()),
    }
}
