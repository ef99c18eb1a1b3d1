//! Owns turning a function that takes machines into a plain test that runs a `fleetbox::testing::Test`. It must not
//! know what a VM is. `option` has the options of a test.

use proc_macro2::TokenStream as Tokens;
use quote::{ToTokens, quote};
use syn::parse::{ParseStream, Parser};
use syn::{Attribute, Error, FnArg, Ident, ItemFn, LitStr, Meta, Pat, Result, ReturnType, Token};

use crate::option::{machine_option, option, vm};

/// The most VMs that a test can take: `fleetbox::testing::Machines` has no longer tuples.
const ARGUMENTS_MAX: usize = 6;

pub(crate) fn expand(options: Tokens, item: Tokens) -> Result<Tokens> {
    let mut function: ItemFn = syn::parse2(item)?;
    check(&function)?;
    let mut configure = quote!();
    let parser = syn::meta::parser(|meta| {
        configure.extend(option(&meta)?);
        Ok(())
    });
    parser.parse2(options)?;
    configure.extend(own_options(&mut function)?);

    let ItemFn { attrs, vis, sig, block } = &function;
    // libtest would take a failed start for the panic, and a skipped test for a body that did not panic.
    let (panics, attrs): (Vec<&Attribute>, Vec<&Attribute>) =
        attrs.iter().partition(|attribute| attribute.path().is_ident("should_panic"));
    for attribute in panics {
        let expected = expected_panic(attribute)?;
        configure.extend(quote!(.should_panic(#expected)));
    }
    let (name, inputs) = (&sig.ident, &sig.inputs);
    let output = match &sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, kind) => quote!(#kind),
    };
    let names: Vec<Ident> =
        inputs.iter().enumerate().map(|(at, input)| argument(at, input)).collect();
    let (named, body) = if names.len() == 1 {
        (quote!(), quote!(body))
    } else {
        let words = names.iter().map(ToString::to_string);
        (quote!(.names([#(#words),*])), quote!(|(#(#names),*)| body(#(#names),*)))
    };
    let (asyncness, run) = match sig.asyncness {
        Some(_) => (quote!(async), quote!(run)),
        None => (quote!(), quote!(run_blocking)),
    };
    Ok(quote! {
        #(#attrs)*
        #[::core::prelude::v1::test]
        #vis fn #name() -> #output {
            #asyncness fn body(#inputs) -> #output #block
            ::fleetbox::testing::Test::new(
                ::core::concat!(::core::module_path!(), "::", ::core::stringify!(#name)),
            )
            #named
            #configure
            .#run(#body)
        }
    })
}

/// Takes each `#[vm(…)]` off its argument, and returns the calls that give these options to that machine.
fn own_options(function: &mut ItemFn) -> Result<Tokens> {
    let (mut calls, is_alone) = (quote!(), function.sig.inputs.len() == 1);
    for (place, input) in function.sig.inputs.iter_mut().enumerate() {
        let FnArg::Typed(typed) = input else { continue };
        for attribute in typed.attrs.extract_if(.., |attribute| attribute.path().is_ident("vm")) {
            attribute.parse_nested_meta(|meta| {
                let call = machine_option(&meta)?;
                calls.extend(if is_alone {
                    vm(&call)
                } else {
                    quote!(.vm_at(#place, |vm| vm #call))
                });
                Ok(())
            })?;
        }
    }
    Ok(calls)
}

fn check(function: &ItemFn) -> Result<()> {
    let sig = &function.sig;
    if sig.inputs.is_empty() || sig.inputs.len() > ARGUMENTS_MAX {
        return Err(Error::new_spanned(
            &sig.ident,
            "a fleetbox test takes its machines: `vm: Vm`, up to six VMs, or `nodes: Cluster`",
        ));
    }
    if !sig.generics.params.is_empty() {
        return Err(Error::new_spanned(&sig.generics, "a fleetbox test cannot be generic"));
    }
    Ok(())
}

/// The text that the message of the panic must contain, from `#[should_panic]` in each of its three forms.
fn expected_panic(attribute: &Attribute) -> Result<String> {
    let expected = match &attribute.meta {
        Meta::Path(_) => return Ok(String::new()),
        Meta::NameValue(pair) => syn::parse2::<LitStr>(pair.value.to_token_stream())?,
        Meta::List(_) => attribute.parse_args_with(|input: ParseStream<'_>| {
            if input.parse::<Ident>()? != "expected" {
                return Err(input.error("write #[should_panic(expected = \"…\")]"));
            }
            input.parse::<Token![=]>()?;
            input.parse()
        })?,
    };
    Ok(expected.value())
}

/// The name of an argument without leading underscores, or a made-up name if that is no name, as for a pattern.
fn argument(at: usize, input: &FnArg) -> Ident {
    if let FnArg::Typed(typed) = input
        && let Pat::Ident(pattern) = &*typed.pat
    {
        let name = pattern.ident.to_string();
        if let Ok(mut name) = syn::parse_str::<Ident>(name.trim_start_matches('_')) {
            name.set_span(pattern.ident.span());
            return name;
        }
    }
    Ident::new(&format!("vm_{at}"), proc_macro2::Span::call_site())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(options: Tokens, item: Tokens) -> String {
        expand(options, item).unwrap().to_string()
    }

    #[test]
    fn an_argument_that_is_no_name_without_its_underscores_gets_one() {
        for argument in ["_1", "__", "_type"] {
            let argument = Ident::new(argument, proc_macro2::Span::call_site());
            let out = text(quote!(), quote!(async fn t(a: Vm, #argument: Vm) {}));
            assert!(out.contains("vm_1"), "{out}");
        }
    }

    #[test]
    fn attributes_and_the_return_type_are_kept() {
        let out = text(
            quote!(memory_mib = 512, cold, image = "x"),
            quote!(
                #[ignore]
                async fn t(vm: Vm) -> Result<(), E> {
                    Ok(())
                }
            ),
        );
        assert!(out.contains("# [ignore]"));
        assert!(out.contains("fn t () -> Result < () , E >"));
        assert!(out.contains(". warm (false)"));
        assert!(out.contains(". memory_mib (512)") && out.contains(". image (\"x\")"));
        assert!(out.contains(". run (body)") && !out.contains("names"));
    }

    #[test]
    fn an_expected_panic_is_the_bodys() {
        let item = quote!(
            async fn t(vm: Vm) {}
        );
        for (attribute, call) in [
            (quote!(#[should_panic]), ". should_panic (\"\")"),
            (quote!(#[should_panic = "no disk"]), ". should_panic (\"no disk\")"),
            (quote!(#[should_panic(expected = "no disk")]), ". should_panic (\"no disk\")"),
        ] {
            let out = text(quote!(), quote!(#attribute #item));
            assert!(out.contains(call) && !out.contains("# [should_panic"), "{out}");
        }
        assert!(expand(quote!(), quote!(#[should_panic(because = "x")] #item)).is_err());
    }

    #[test]
    fn several_machines_are_known_by_their_arguments() {
        let out = text(
            quote!(),
            quote!(
                async fn t(db: Vm, mut _web: Vm) {}
            ),
        );
        assert!(out.contains("names ([\"db\" , \"web\"])"), "{out}");
        assert!(out.contains("| (db , web) | body (db , web)"), "{out}");
    }

    #[test]
    fn a_plain_function_is_run_as_one() {
        let out = text(
            quote!(),
            quote!(
                fn t(vm: Vm) {}
            ),
        );
        assert!(out.contains(". run_blocking (body)") && !out.contains("async"), "{out}");
    }

    #[test]
    fn what_cannot_be_a_test_is_refused() {
        for item in [
            quote!(
                async fn t() {}
            ),
            quote!(
                async fn t(a: Vm, b: Vm, c: Vm, d: Vm, e: Vm, f: Vm, g: Vm) {}
            ),
            quote!(
                async fn t<T>(vm: T) {}
            ),
        ] {
            assert!(expand(quote!(), item).is_err());
        }
    }
}
