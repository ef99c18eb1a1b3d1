//! Expands the list options `images`, `kernels` and `backends` into one named case for each combination of values.
//!
//! For example, `images = ["debian-13"], backends = ["qemu", "vz"]` gives the cases `debian_13_qemu` and
//! `debian_13_vz`. `expand` then generates a test for each case.

use proc_macro2::TokenStream as Tokens;
use quote::{format_ident, quote};
use syn::meta::ParseNestedMeta;
use syn::{Error, Expr, Ident, Result};

use crate::option::{backend, option_name, string_literal};

#[derive(Default)]
pub(crate) struct Matrix {
    /// Empty for a test without list options.
    pub cases: Vec<MatrixCase>,
}

pub(crate) struct MatrixCase {
    /// The name of the case's test function.
    pub name: Ident,
    /// The calls on `VmBuilder` that select the case's values.
    pub calls: Tokens,
}

impl Matrix {
    /// Parses one more list, and combines each of its values with each of the cases so far.
    pub(crate) fn add(&mut self, meta: &ParseNestedMeta<'_>) -> Result<()> {
        let new_cases = parse_list(meta)?;
        if self.cases.is_empty() {
            self.cases = new_cases;
            return Ok(());
        }

        let mut combined = Vec::new();
        for MatrixCase { name: old_name, calls: old_calls } in &self.cases {
            for MatrixCase { name: new_name, calls: new_calls } in &new_cases {
                combined.push(MatrixCase {
                    name: format_ident!("{old_name}_{new_name}"),
                    calls: quote!(#old_calls #new_calls),
                });
            }
        }
        self.cases = combined;
        Ok(())
    }
}

/// Returns one case for each value of a list option.
fn parse_list(meta: &ParseNestedMeta<'_>) -> Result<Vec<MatrixCase>> {
    let entries = match meta.value()?.parse()? {
        Expr::Array(list) if !list.elems.is_empty() => list.elems,
        other => {
            return Err(Error::new_spanned(
                other,
                "expected a list of values in brackets; each value becomes a separate test",
            ));
        }
    };

    let mut cases: Vec<MatrixCase> = Vec::new();
    for entry in &entries {
        // An entry is either `name = value`, or a value that the name is derived from.
        let (name, value) = match entry {
            Expr::Assign(pair) => (case_name(&pair.left), &*pair.right),
            _ => (case_name(entry), entry),
        };
        if cases.iter().any(|case| case.name == name) {
            return Err(Error::new_spanned(
                entry,
                format!("two tests would be named {name}; rename one with `name = value`"),
            ));
        }
        let calls = match option_name(meta).as_str() {
            "images" => quote!(.image(#value)),
            "kernels" => quote!(.kernel(#value)),
            _ => backend(value)?,
        };
        cases.push(MatrixCase { name, calls });
    }
    Ok(cases)
}

/// Derives a function name from a value: `debian_13` for `"debian-13"`, and `qemu` for `Backend::Qemu`.
fn case_name(value: &Expr) -> Ident {
    let code = quote!(#value).to_string();
    let last_segment = code.rsplit("::").next().unwrap_or_default();
    let text = match string_literal(value) {
        Some(literal) => literal.value(),
        None => last_segment.to_owned(),
    };
    let text = text.to_lowercase();
    let parts: Vec<_> =
        text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|part| !part.is_empty()).collect();
    let name = parts.join("_");

    if name.starts_with(char::is_alphabetic)
        && let Ok(ident) = syn::parse_str::<Ident>(&name)
    {
        return ident;
    }
    // An identifier cannot begin with a digit or be a keyword, so add a prefix.
    format_ident!("v{name}")
}
