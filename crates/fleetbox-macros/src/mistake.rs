//! Detects common mistakes in the use of the attribute, and gives each a clear compile error.
//!
//! Without these checks, the compiler would report them confusingly, or they would only show when the test runs.

use std::ffi::OsString;
use std::path::Path;

use proc_macro2::Span;
use quote::quote;
use syn::{Attribute, Error, Expr, LitInt, Result};

use crate::argument::{Arguments, is_type_named};

pub(crate) fn check_no_tokio_test(attributes: &[Attribute]) -> Result<()> {
    for attribute in attributes {
        let segments = attribute.path().segments.iter().map(|segment| &segment.ident);
        if segments.eq(["tokio", "test"].iter()) {
            let message = "remove #[tokio::test]: #[fleetbox::test] provides its own runtime and accepts `flavor = \
                \"multi_thread\"`";
            return Err(Error::new_spanned(attribute, message));
        }
    }
    Ok(())
}

/// Checks that the `vms` option matches the number of the test's `Vm` arguments.
pub(crate) fn check_vm_count(vms: &Expr, arguments: &Arguments) -> Result<()> {
    let requested = match vms {
        Expr::Array(names) => Some(names.elems.len()),
        _ => syn::parse2::<LitInt>(quote!(#vms)).and_then(|count| count.base10_parse()).ok(),
    };
    // The value of any other expression is not known yet.
    let Some(requested) = requested else { return Ok(()) };

    // A `Cluster` can hold any number of VMs.
    let takes_only_vms = arguments.vm_types.iter().all(|ty| is_type_named(ty, "Vm"));
    let taken = arguments.vm_types.len();
    if takes_only_vms && requested != taken {
        let message = format!(
            "`vms` asks for {requested} VMs, but the test takes {taken}; use a `nodes: Cluster` argument, or remove `vms`"
        );
        return Err(Error::new_spanned(vms, message));
    }
    Ok(())
}

/// Checks that the generated code can refer to the library as `::fleetbox`, which fails if the dependency is renamed.
///
/// A macro cannot look up names. But it runs inside the compiler, whose command line has `--extern NAME=PATH` for each
/// dependency.
pub(crate) fn check_library_name(compiler_arguments: impl Iterator<Item = OsString>) -> Result<()> {
    let arguments: Vec<String> = compiler_arguments.flat_map(OsString::into_string).collect();
    let externs: Vec<(&str, &str)> = arguments
        .windows(2)
        .filter(|pair| pair[0] == "--extern")
        .filter_map(|pair| pair[1].split_once('='))
        .collect();
    // A renamed library keeps its file name. If no such file is listed, nothing is known, so there is no error.
    let Some((library_name, _)) = externs.iter().find(|(_, path)| path.contains("/libfleetbox-"))
    else {
        return Ok(());
    };

    // A name may have options in front of it, as in `priv:fleetbox`.
    if externs.iter().any(|(name, _)| name.rsplit(':').next() == Some("fleetbox")) {
        return Ok(());
    }

    // The crate's root file may restore the name with `extern crate NAME as fleetbox`.
    for argument in &arguments {
        if Path::new(argument).extension().is_some_and(|extension| extension == "rs")
            && let Ok(root) = std::fs::read_to_string(argument)
            && root.contains("as fleetbox")
        {
            return Ok(());
        }
    }

    Err(Error::new(
        Span::call_site(),
        format!("the fleetbox dependency is renamed: add the option `crate = {library_name}`"),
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
