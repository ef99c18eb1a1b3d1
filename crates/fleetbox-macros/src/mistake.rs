//! Owns the errors for mistakes that the compiler would name badly, or that would show only when the test runs.

use std::ffi::OsString;

use proc_macro2::Span;
use quote::quote;
use syn::{Attribute, Error, Expr, LitInt, Result};

use crate::argument::{Arguments, is_type_named};

pub(crate) fn check_no_tokio_test(attributes: &[Attribute]) -> Result<()> {
    let is_tokio = |it: &&Attribute| {
        it.path().segments.iter().map(|part| &part.ident).eq(["tokio", "test"].iter())
    };
    let message = "remove #[tokio::test]: #[fleetbox::test] provides its own runtime and accepts `flavor = \
        \"multi_thread\"`";
    attributes.iter().find(is_tokio).map_or(Ok(()), |it| Err(Error::new_spanned(it, message)))
}

/// Refuses a `vms` that is not the number of the test's `Vm` arguments.
pub(crate) fn check_vm_count(vms: &Expr, Arguments { types, .. }: &Arguments) -> Result<()> {
    let count = match vms {
        Expr::Array(names) => Some(names.elems.len()),
        _ => syn::parse2::<LitInt>(quote!(#vms)).and_then(|count| count.base10_parse()).ok(),
    };
    match count
        .filter(|count| *count != types.len() && types.iter().all(|kind| is_type_named(kind, "Vm")))
    {
        Some(count) => Err(Error::new_spanned(
            vms,
            format!(
                "`vms` asks for {count} VMs, but the test takes {}; use a `nodes: Cluster` argument, or remove `vms`",
                types.len()
            ),
        )),
        None => Ok(()),
    }
}

/// Refuses to expand to `::fleetbox` if the compiler's arguments give the library only another name.
pub(crate) fn check_library_name(arguments: impl Iterator<Item = OsString>) -> Result<()> {
    let arguments: Vec<String> = arguments.flat_map(OsString::into_string).collect();
    let externs = || {
        arguments
            .windows(2)
            .filter(|pair| pair[0] == "--extern")
            .filter_map(|pair| pair[1].split_once('='))
    };
    let Some((name, _)) = externs().find(|(_, path)| path.contains("/libfleetbox-")) else {
        return Ok(());
    };
    // The crate's root may have `extern crate NAME as fleetbox`.
    let is_rust =
        |word: &&String| std::path::Path::new(word).extension().is_some_and(|it| it == "rs");
    let mut roots = arguments.iter().filter(is_rust).flat_map(std::fs::read_to_string);
    if externs().any(|(name, _)| name.rsplit(':').next() == Some("fleetbox"))
        || roots.any(|root| root.contains("as fleetbox"))
    {
        return Ok(());
    }
    Err(Error::new(
        Span::call_site(),
        format!("the fleetbox dependency is renamed: add the option `crate = {name}`"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expand::expand;

    #[test]
    fn each_mistake_is_named() {
        for (options, item, said) in [
            ("", "#[tokio::test] async fn t(vm: Vm) {}", "remove #[tokio::test]"),
            ("vms = 2", "fn t(vm: &Vm) {}", "asks for 2 VMs"),
            ("vms = [\"a\"]", "fn t(a: Vm, b: Vm) {}", "the test takes 2"),
        ] {
            let error = expand(options.parse().unwrap(), item.parse().unwrap()).unwrap_err();
            assert!(error.to_string().contains(said), "{error}");
        }
        let named = |name| {
            check_library_name(
                ["--extern".into(), format!("{name}=/deps/libfleetbox-1.rlib").into()].into_iter(),
            )
        };
        assert!(
            named("fb").unwrap_err().to_string().contains("`crate = fb`")
                && named("fleetbox").is_ok()
        );
    }
}
