//! Owns turning a function that takes machines into a plain test that runs a `fleetbox::testing::Test`. It must not
//! know what a VM is. `option` has the options of a test.

use proc_macro2::TokenStream as Tokens;
use quote::{ToTokens, format_ident, quote};
use syn::meta::ParseNestedMeta;
use syn::parse::{ParseStream, Parser};
use syn::{Attribute, Error, Expr, Ident, ItemFn, LitStr, Meta, Path, Result, ReturnType, Token};

use crate::argument::Arguments;
use crate::matrix::Matrix;
use crate::option::{duration, for_every_vm, option_name, string_literal, test_option};
use crate::{mistake, setup};

/// The attributes that make several tests of a function, and give it further arguments.
const CASE_ATTRIBUTES: [&str; 3] = ["rstest", "test_case", "test_matrix"];
const LINT_ATTRIBUTES: [&str; 4] = ["allow", "expect", "warn", "deny"];

/// All options of the attribute.
#[derive(Default)]
struct TestOptions {
    /// The calls on `Test`, and those on `Setup`.
    calls: Tokens,
    setup_calls: Tokens,
    setup: Option<Path>,
    matrix: Matrix,
    library: Option<Path>,
    vms: Option<Expr>,
}

impl TestOptions {
    fn add(&mut self, meta: &ParseNestedMeta<'_>) -> Result<()> {
        let value = || meta.value()?.parse::<Expr>();
        match option_name(meta).as_str() {
            "images" | "kernels" | "backends" => self.matrix.add(meta)?,
            "setup" => self.setup = Some(meta.value()?.parse()?),
            "setup_inputs" => {
                self.setup_calls.extend(value().map(|paths| quote!(.inputs(#paths)))?);
            }
            "setup_inputs_complete" => {
                let are_complete =
                    if meta.input.peek(Token![=]) { value()? } else { syn::parse_quote!(true) };
                self.setup_calls.extend(quote!(.inputs_complete(#are_complete)));
            }
            "setup_exclude" => {
                self.setup_calls.extend(value().map(|patterns| quote!(.exclude(#patterns)))?);
            }
            "setup_env" => self.setup_calls.extend(value().map(|names| quote!(.env(#names)))?),
            "setup_value" => self.setup_calls.extend(value().map(|it| quote!(.value(&(#it))))?),
            "setup_timeout" => {
                self.setup_calls.extend(duration(meta).map(|limit| quote!(.timeout(#limit)))?);
            }
            "crate" => {
                let path = value()?;
                self.library = Some(
                    string_literal(&path)
                        .map_or_else(|| syn::parse2(quote!(#path)), |path| path.parse())?,
                );
            }
            "vms" => {
                let ahead = meta.input.fork();
                self.vms = ahead.parse::<Token![=]>().and_then(|_| ahead.parse()).ok();
                self.calls.extend(test_option(meta)?);
            }
            _ => self.calls.extend(test_option(meta)?),
        }
        Ok(())
    }

    /// The call that gives the test its setup, if it has one.
    fn setup(&self, arguments: &Arguments) -> Result<Tokens> {
        let ((pattern, kind), machines, calls) =
            (arguments.closure(), &arguments.machines, &self.setup_calls);
        let function = match &self.setup {
            Some(function) => function,
            None if calls.is_empty() => return Ok(quote!()),
            None => {
                return Err(Error::new_spanned(
                    calls,
                    "this option requires a setup function: add `setup = function`",
                ));
            }
        };
        let version = setup::version(function)?;
        Ok(quote!(.setup(__fleetbox::testing::Setup::called(
            ::core::any::type_name_of_val(&#function),
            #version,
            |#pattern: #kind, __call| __fleetbox::__private::SetupReturn::finish(
                #function(#(__fleetbox::__private::SetupArgument::of(&#machines)),*),
                __call,
            ),
        ).of_crates([::core::env!("CARGO_CRATE_NAME"), ::core::env!("CARGO_PKG_NAME")]) #calls)))
    }
}

fn is_one_of(attribute: &Attribute, names: &[&str]) -> bool {
    attribute.path().segments.last().is_some_and(|last| names.iter().any(|name| last.ident == name))
}

pub(crate) fn expand(given: Tokens, item: Tokens) -> Result<Tokens> {
    let ItemFn { mut attrs, vis, modifiers, mut sig, block } = syn::parse2(item)?;
    modifiers.require_empty()?;
    if !sig.generics.params.is_empty() {
        return Err(Error::new_spanned(&sig.generics, "a fleetbox test cannot be generic"));
    }
    let mut options = TestOptions::default();
    syn::meta::parser(|meta| options.add(&meta)).parse2(given)?;
    let has_cases = attrs.iter().any(|attribute| is_one_of(attribute, &CASE_ATTRIBUTES));
    let arguments = Arguments::take(&mut sig, has_cases)?;
    mistake::check_no_tokio_test(&attrs)?;
    options.vms.iter().try_for_each(|vms| mistake::check_vm_count(vms, &arguments))?;
    if options.library.is_none() {
        mistake::check_library_name(std::env::args_os())?;
    }
    // libtest would take a failed start for the panic, and a skipped test for a body that did not panic. An attribute before
    // a case of rstest belongs to that case.
    let after_cases =
        attrs.iter().rposition(|attribute| is_one_of(attribute, &["case"])).unwrap_or(0);
    for attribute in
        attrs.extract_if(after_cases.., |attribute| is_one_of(attribute, &["should_panic"]))
    {
        let expected = expected_panic(&attribute)?;
        options.calls.extend(quote!(.should_panic(#expected)));
    }
    if !has_cases && !attrs.iter().any(|attribute| is_one_of(attribute, &["test"])) {
        attrs.push(syn::parse_quote!(#[::core::prelude::v1::test]));
    }
    let (name, inputs, asyncness, returns) = (&sig.ident, &sig.inputs, &sig.asyncness, &sig.output);
    let output = if let ReturnType::Type(_, kind) = returns { quote!(#kind) } else { quote!(()) };
    let library = options.library.as_ref().map_or(quote!(::fleetbox), ToTokens::to_token_stream);
    let (setup, calls, (pattern, kind)) =
        (options.setup(&arguments)?, &options.calls, arguments.closure());
    let Arguments { plain_attrs, plain, plain_types, passed, calls: own, .. } = &arguments;
    let body = if options.matrix.0.is_empty() { quote!(__body) } else { quote!(#name) };
    let run = if asyncness.is_some() {
        quote!(run::<#kind, #output, _>(move |#pattern| async move { #body(#(#passed),*).await }))
    } else {
        quote!(run_blocking::<#kind, #output>(move |#pattern| #body(#(#passed),*)))
    };
    let statements = |path: String, case: Tokens| {
        quote! {
            use #library as __fleetbox;
            let __name = ::core::concat!("a fleetbox test is named ", ::core::module_path!(), #path, "\n");
            __fleetbox::testing::Test::marked(__name, #has_cases) #calls #case #own #setup .#run
        }
    };
    let (body, takes) = (
        quote!(#asyncness fn #body(#inputs) #returns #block),
        quote!((#(#plain_attrs #plain: #plain_types),*) #returns),
    );
    if options.matrix.0.is_empty() {
        let statements = statements(format!("::{name}"), quote!());
        return Ok(quote!(#(#attrs)* #vis fn #name #takes { #body #statements }));
    }
    let lints: Vec<_> =
        attrs.extract_if(.., |attribute| is_one_of(attribute, &LINT_ATTRIBUTES)).collect();
    // The options are evaluated outside of the module, where their paths mean what the user has meant.
    let (mut outside, mut tests) = (quote!(#[cfg(test)] #(#lints)* #body), quote!());
    for (case, calls) in &options.matrix.0 {
        let (start, statements) = (
            format_ident!("__{name}_{case}"),
            statements(format!("::{name}::{case}"), for_every_vm(calls)),
        );
        outside.extend(
            quote!(#[cfg(test)] fn #start(#(#plain: #plain_types),*) #returns { #statements }),
        );
        tests.extend(quote!(#(#attrs)* fn #case #takes { super::#start(#(#plain),*) }));
    }
    Ok(quote!(#outside #[cfg(test)] #vis mod #name { use super::*; #tests }))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn text(options: Tokens, item: Tokens) -> String {
        expand(options, item).unwrap().to_string()
    }

    #[test]
    fn each_combination_has_a_name() {
        let out = text(
            quote!(images = ["debian-13", OLD], kernels = ["6.1/bzImage", next = path()]),
            quote!(
                fn t(vm: Vm) {}
            ),
        );
        for case in ["debian_13_v6_1_bzimage", "debian_13_next", "old_v6_1_bzimage", "old_next"] {
            assert!(out.contains(&format!("fn {case} ()")), "{out}");
        }
        assert!(out.contains(". image (OLD) . kernel (path ())"), "{out}");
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
    }

    #[test]
    fn a_plain_function_is_run_as_one() {
        let out = text(
            quote!(),
            quote!(
                fn t(vm: Vm) {}
            ),
        );
        assert!(out.contains(". run_blocking") && !out.contains("async"), "{out}");
    }

    #[test]
    fn what_cannot_be_a_test_is_refused() {
        for item in [
            quote!(
                async fn t() {}
            ),
            quote!(
                async fn t(self) {}
            ),
            quote!(
                async fn t<T>(vm: T) {}
            ),
        ] {
            assert!(expand(quote!(), item).is_err());
        }
    }
}
