//! Type-erased versions of generic code that is expensive to compile.
//!
//! Every user compiles this library, usually with debug information. The compiler generates a new copy of a sort, a
//! tokio task or a JSON parser for each closure, future or type that it is used with, and each copy has dozens of
//! functions. These wrappers share one copy, at the price of an allocation or an indirect call.

pub(crate) mod join;
pub(crate) mod json;
pub(crate) mod sort;
pub(crate) mod task;
