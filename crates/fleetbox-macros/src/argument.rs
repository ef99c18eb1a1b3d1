//! Sorts a test function's arguments into VMs, which fleetbox provides, and *case arguments*, which rstest or test-case
//! provides.
//!
//! The generated test keeps only the case arguments, and passes both kinds to the original function. A VM is named
//! after its argument, and may have options of its own in a `#[vm(…)]` attribute.

use proc_macro2::TokenStream as Tokens;
use quote::{format_ident, quote};
use syn::ext::IdentExt;
use syn::{Error, FnArg, Ident, Pat, PatType, Result, Signature, Type};

use crate::option::{for_every_vm, vm_option};

/// The most VMs that a test can take. `fleetbox::testing::Machines` is not implemented for longer tuples.
const VMS_MAX: usize = 16;

/// A test's arguments, as parallel lists for `quote!`. A `Cluster` argument counts as one VM here.
#[derive(Default)]
pub(crate) struct Arguments {
    /// A generated variable for each VM argument, and its type without any reference.
    pub vm_variables: Vec<Ident>,
    pub vm_types: Vec<Type>,
    /// The name, type and attributes of each case argument.
    pub case_names: Vec<Ident>,
    pub case_types: Vec<Type>,
    pub case_attrs: Vec<Tokens>,
    /// The expressions that the original function is called with, in order.
    pub passed: Vec<Tokens>,
    /// The calls on `Test` that give the VMs their names and their own options.
    pub calls: Tokens,
}

impl Arguments {
    /// Sorts the arguments, and removes the `#[vm]` attributes and the attributes of case arguments from `signature`.
    /// `has_cases` says that the function has an attribute of rstest or test-case.
    pub(crate) fn take(signature: &mut Signature, has_cases: bool) -> Result<Self> {
        let mut arguments = Self::default();
        let mut vm_names = Vec::new();
        // The calls on `VmBuilder` from `#[vm]` attributes, each with the index of its VM.
        let mut vm_calls = Vec::new();

        for (position, input) in signature.inputs.iter_mut().enumerate() {
            let FnArg::Typed(PatType { attrs, pat, ty, .. }) = input else {
                return Err(Error::new_spanned(input, "a fleetbox test cannot take `self`"));
            };
            let vm_attrs: Vec<_> =
                attrs.extract_if(.., |attribute| attribute.path().is_ident("vm")).collect();
            let name = if let Pat::Ident(pattern) = &**pat { Some(&pattern.ident) } else { None };
            let variable = format_ident!("argument_{position}");
            let (owned_type, borrow) = match &**ty {
                Type::Reference(reference) => (&*reference.elem, quote!(&)),
                other => (other, quote!()),
            };

            // Without cases, every argument is a VM, whatever its type is called.
            let looks_like_vm = !vm_attrs.is_empty()
                || is_type_named(owned_type, "Vm")
                || is_type_named(owned_type, "Cluster");
            if has_cases && !looks_like_vm {
                let case_attrs = std::mem::take(attrs);
                let name = name.unwrap_or(&variable);
                arguments.case_names.push(name.clone());
                arguments.case_types.push((**ty).clone());
                arguments.case_attrs.push(quote!(#(#case_attrs)*));
                arguments.passed.push(quote!(#name));
                continue;
            }

            let vm_index = arguments.vm_variables.len();
            for attribute in vm_attrs {
                attribute.parse_nested_meta(|meta| {
                    vm_calls.push((vm_index, vm_option(&meta)?));
                    Ok(())
                })?;
            }
            vm_names.push(name.map_or_default(vm_name));
            arguments.passed.push(quote!(#borrow #variable));
            arguments.vm_types.push(owned_type.clone());
            arguments.vm_variables.push(variable);
        }

        if !(1..=VMS_MAX).contains(&vm_names.len()) {
            let message = "a fleetbox test must take its VMs as arguments: `vm: Vm`, up to 16 VMs, or `nodes: \
                Cluster`; if it already does, an attribute such as #[rstest] or #[serial] removed them, so put \
                #[fleetbox::test] first";
            return Err(Error::new_spanned(&signature.ident, message));
        }

        // A single argument may be a whole cluster, so its options apply to every VM instead of the one at its index.
        for (vm_index, call) in vm_calls {
            arguments.calls.extend(if vm_names.len() == 1 {
                for_every_vm(&call)
            } else {
                quote!(.vm_at(#vm_index, move |vm| vm #call))
            });
        }
        // A cluster's members are not named after its argument. So a single argument only gives a name if it is a `Vm`.
        if vm_names.len() > 1 || is_type_named(&arguments.vm_types[0], "Vm") {
            arguments.calls.extend(quote!(.names([#(#vm_names),*])));
        }
        Ok(arguments)
    }

    /// Returns the pattern and the type of a closure parameter that receives all VMs. Several VMs form a tuple.
    pub(crate) fn closure(&self) -> (Tokens, Tokens) {
        match (&self.vm_variables[..], &self.vm_types[..]) {
            ([variable], [ty]) => (quote!(#variable), quote!(#ty)),
            (variables, types) => (quote!((#(#variables),*)), quote!((#(#types),*))),
        }
    }
}

/// Returns the VM's name for an argument: `web` for `web`, `_web` or `r#web`.
fn vm_name(argument: &Ident) -> String {
    argument.unraw().to_string().trim_matches('_').to_owned()
}

/// Whether the last segment of the type's path is `name`. A macro cannot resolve types, so this only compares text.
pub(crate) fn is_type_named(ty: &Type, name: &str) -> bool {
    quote!(#ty).to_string().rsplit([' ', ':']).next() == Some(name)
}
