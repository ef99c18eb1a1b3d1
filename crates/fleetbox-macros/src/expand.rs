//! Expands `#[fleetbox::test]`: turns a function that takes VMs into a plain test that runs a
//! `fleetbox::testing::Test`.
//!
//! In outline, `#[fleetbox::test(cpus = 2)] async fn boots(vm: Vm) { … }` becomes:
//!
//! ```text
//! #[test]
//! fn boots() {
//!     async fn __body(vm: Vm) { … }
//!     Test::marked(…).vm(|vm| vm.cpus(2)).names(["vm"]).run(|vm| __body(vm))
//! }
//! ```
//!
//! A test with a *matrix*, which is a list of images, kernels or backends, becomes a module of that name instead, with
//! one test for each combination.

use proc_macro2::TokenStream as Tokens;
use quote::{ToTokens, format_ident, quote};
use syn::meta::ParseNestedMeta;
use syn::parse::{ParseStream, Parser};
use syn::{
    Attribute, Error, Expr, Ident, ItemFn, LitStr, Meta, Path, Result, ReturnType, Signature, Token,
};

use crate::argument::Arguments;
use crate::matrix::{Matrix, MatrixCase};
use crate::option::{duration, for_every_vm, option_name, string_literal, test_option};
use crate::{mistake, setup};

/// The attributes of other crates that make several tests from one function, and pass it further arguments.
const CASE_ATTRIBUTES: [&str; 3] = ["rstest", "test_case", "test_matrix"];
const LINT_ATTRIBUTES: [&str; 4] = ["allow", "expect", "warn", "deny"];

/// All options of the attribute.
#[derive(Default)]
struct TestOptions {
    /// The calls on `Test`.
    calls: Tokens,
    /// The calls on `Setup`.
    setup_calls: Tokens,
    /// The setup function.
    setup: Option<Path>,
    matrix: Matrix,
    /// The path of the fleetbox crate, from the `crate` option.
    library: Option<Path>,
    /// The value of the `vms` option, which is checked against the function's arguments.
    vms: Option<Expr>,
}

impl TestOptions {
    /// Parses one option.
    fn add(&mut self, meta: &ParseNestedMeta<'_>) -> Result<()> {
        let value = || meta.value()?.parse::<Expr>();
        match option_name(meta).as_str() {
            "images" | "kernels" | "backends" => self.matrix.add(meta)?,
            "setup" => self.setup = Some(meta.value()?.parse()?),
            "setup_inputs" => {
                let paths = value()?;
                self.setup_calls.extend(quote!(.inputs(#paths)));
            }
            "setup_inputs_complete" => {
                let are_complete =
                    if meta.input.peek(Token![=]) { value()? } else { syn::parse_quote!(true) };
                self.setup_calls.extend(quote!(.inputs_complete(#are_complete)));
            }
            "setup_exclude" => {
                let patterns = value()?;
                self.setup_calls.extend(quote!(.exclude(#patterns)));
            }
            "setup_env" => {
                let names = value()?;
                self.setup_calls.extend(quote!(.env(#names)));
            }
            "setup_value" => {
                let expression = value()?;
                self.setup_calls.extend(quote!(.value(&(#expression))));
            }
            "setup_timeout" => {
                let limit = duration(meta)?;
                self.setup_calls.extend(quote!(.timeout(#limit)));
            }
            "crate" => {
                // The path may be written with or without quotes.
                let path = value()?;
                self.library = Some(match string_literal(&path) {
                    Some(literal) => literal.parse()?,
                    None => syn::parse2(quote!(#path))?,
                });
            }
            "vms" => {
                // Read the value from a fork of the input, so that `test_option` can still consume it.
                let ahead = meta.input.fork();
                self.vms = ahead.parse::<Token![=]>().and_then(|_| ahead.parse()).ok();
                self.calls.extend(test_option(meta)?);
            }
            _ => self.calls.extend(test_option(meta)?),
        }
        Ok(())
    }

    /// Returns the call that gives the test its setup, or no tokens if it has none.
    fn setup(&self, arguments: &Arguments) -> Result<Tokens> {
        let calls = &self.setup_calls;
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
        // The setup's result is cached under this hash of its source. The hash only covers this package, so `of_crates`
        // below rejects a function from any other.
        let version = setup::version(function)?;

        // The setup function's signature is not visible here. So traits adapt the call: `SetupArgument` passes each VM
        // by value or by reference, and `SetupReturn` handles both synchronous and async functions.
        let (vms_pattern, vms_type) = arguments.closure();
        let vm_variables = &arguments.vm_variables;
        Ok(quote!(.setup(__fleetbox::testing::Setup::called(
            ::core::any::type_name_of_val(&#function),
            #version,
            |#vms_pattern: #vms_type, __call| __fleetbox::__private::SetupReturn::finish(
                #function(#(__fleetbox::__private::SetupArgument::of(&#vm_variables)),*),
                __call,
            ),
        ).of_crates([::core::env!("CARGO_CRATE_NAME"), ::core::env!("CARGO_PKG_NAME")]) #calls)))
    }
}

/// Whether the last segment of the attribute's path is one of `names`.
fn is_one_of(attribute: &Attribute, names: &[&str]) -> bool {
    attribute.path().segments.last().is_some_and(|last| names.iter().any(|name| last.ident == name))
}

pub(crate) fn expand(option_tokens: Tokens, item: Tokens) -> Result<Tokens> {
    // Parse and check the function and the options.
    let ItemFn { mut attrs, vis, modifiers, mut sig, block } = syn::parse2(item)?;
    modifiers.require_empty()?;
    if !sig.generics.params.is_empty() {
        return Err(Error::new_spanned(&sig.generics, "a fleetbox test cannot be generic"));
    }
    let mut options = TestOptions::default();
    syn::meta::parser(|meta| options.add(&meta)).parse2(option_tokens)?;
    let has_cases = attrs.iter().any(|attribute| is_one_of(attribute, &CASE_ATTRIBUTES));
    let arguments = Arguments::take(&mut sig, has_cases)?;
    mistake::check_no_tokio_test(&attrs)?;
    if let Some(vms) = &options.vms {
        mistake::check_vm_count(vms, &arguments)?;
    }
    if options.library.is_none() {
        mistake::check_library_name(std::env::args_os())?;
    }

    options.calls.extend(take_should_panic(&mut attrs)?);
    // rstest and test-case add `#[test]` themselves.
    if !has_cases && !attrs.iter().any(|attribute| is_one_of(attribute, &["test"])) {
        attrs.push(syn::parse_quote!(#[::core::prelude::v1::test]));
    }

    // The original function becomes the body. It is nested in a single test, and shared by the tests of a matrix.
    let Signature { ident: name, inputs, asyncness, output: returns, .. } = &sig;
    let has_matrix = !options.matrix.cases.is_empty();
    let body_name = if has_matrix { quote!(#name) } else { quote!(__body) };
    let body = quote!(#asyncness fn #body_name(#inputs) #returns #block);

    // The statements of a test, where `path` is its path below the current module. `__name` begins with a fixed marker,
    // by which `fleetbox warm` finds the VM tests in an executable.
    let library = options.library.as_ref().map_or(quote!(::fleetbox), ToTokens::to_token_stream);
    let option_calls = &options.calls;
    let argument_calls = &arguments.calls;
    let setup_call = options.setup(&arguments)?;
    let run = run_call(&sig, &arguments, &body_name);
    let test_statements = |path: String, matrix_call: Tokens| {
        quote! {
            use #library as __fleetbox;
            let __name = ::core::concat!("a fleetbox test is named ", ::core::module_path!(), #path, "\n");
            __fleetbox::testing::Test::marked(__name, #has_cases) #option_calls #matrix_call #argument_calls #setup_call .#run
        }
    };

    // A generated test only takes the arguments that rstest or test-case provides.
    let Arguments { case_attrs, case_names, case_types, .. } = &arguments;
    let test_signature = quote!((#(#case_attrs #case_names: #case_types),*) #returns);
    if !has_matrix {
        let statements = test_statements(format!("::{name}"), quote!());
        return Ok(quote!(#(#attrs)* #vis fn #name #test_signature { #body #statements }));
    }

    // The tests of a matrix go into a module. Inside it, a path in an option such as `super::IMAGE` would mean
    // something else. So each test only calls a function outside the module, which evaluates the options.
    //
    // Lint attributes are meant for the user's code, so they move to the body. Other attributes go on each test.
    let lints: Vec<_> =
        attrs.extract_if(.., |attribute| is_one_of(attribute, &LINT_ATTRIBUTES)).collect();
    let mut outer_items = quote!(#[cfg(test)] #(#lints)* #body);
    let mut tests = quote!();
    for MatrixCase { name: case, calls } in &options.matrix.cases {
        let runner = format_ident!("__{name}_{case}");
        let statements = test_statements(format!("::{name}::{case}"), for_every_vm(calls));
        outer_items.extend(
            quote!(#[cfg(test)] fn #runner(#(#case_names: #case_types),*) #returns { #statements }),
        );
        tests.extend(
            quote!(#(#attrs)* fn #case #test_signature { super::#runner(#(#case_names),*) }),
        );
    }
    Ok(quote!(#outer_items #[cfg(test)] #vis mod #name { use super::*; #tests }))
}

/// Returns the last call on `Test`, which starts the VMs and passes them to the function `body_name`.
fn run_call(signature: &Signature, arguments: &Arguments, body_name: &Tokens) -> Tokens {
    let output = match &signature.output {
        ReturnType::Type(_, ty) => quote!(#ty),
        ReturnType::Default => quote!(()),
    };
    let (vms_pattern, vms_type) = arguments.closure();
    let passed = &arguments.passed;
    if signature.asyncness.is_some() {
        quote!(run::<#vms_type, #output, _>(move |#vms_pattern| async move { #body_name(#(#passed),*).await }))
    } else {
        quote!(run_blocking::<#vms_type, #output>(move |#vms_pattern| #body_name(#(#passed),*)))
    }
}

/// Removes the test's `#[should_panic]`, and returns the call that makes `Test` check for the panic instead.
///
/// libtest cannot tell where a panic comes from. It would accept a VM that fails to start as the expected panic, and
/// would fail a skipped test because it did not panic.
fn take_should_panic(attrs: &mut Vec<Attribute>) -> Result<Tokens> {
    // An attribute in front of one of rstest's `#[case]` attributes belongs to that case, so it stays.
    let last_case =
        attrs.iter().rposition(|attribute| is_one_of(attribute, &["case"])).unwrap_or(0);
    let mut calls = quote!();
    for attribute in
        attrs.extract_if(last_case.., |attribute| is_one_of(attribute, &["should_panic"]))
    {
        let expected = expected_panic(&attribute)?;
        calls.extend(quote!(.should_panic(#expected)));
    }
    Ok(calls)
}

/// Returns the text that the panic's message must contain, from any of the three forms of `#[should_panic]`.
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
