//! Compile-time checks of a library's interface.

/// Builds each struct from a literal with exactly these fields.
macro_rules! structs {
    ($($($name:ident)::+ { $($field:ident: $type:ty),+ })+) => {$(
        const _: fn($($type),+) -> $($name)::+ = |$($field),+| $($name)::+ { $($field),+ };
    )+};
}

/// Matches each enum with exactly these variants and fields.
macro_rules! enums {
    ($($name:ident { $($variant:ident $(($inner:ty))? $({ $($field:ident: $type:ty),+ })?),+ })+) => {$(
        const _: fn($name) = |value| match value {$(
            $name::$variant $((enums!(@any $inner)))? $({ $($field),+ })? => {
                $(let _: fn($inner) -> $name = $name::$variant;)?
                $($(let _: &$type = &$field;)+)?
            }
        )+};
    )+};
    (@any $type:ty) => { _ };
}

/// Builds these variants, with exactly these fields, of enums that may gain more.
macro_rules! variants {
    ($($name:ident { $($variant:ident $(($inner:ty))? $({ $($field:ident: $type:ty),+ })?),+ })+) => {$($(
        const _: fn($($inner)? $($($type),+)?) -> $name = variants!(@build $name::$variant $(($inner))? $({ $($field),+ })?);
    )+)+};
    (@build $name:ident::$variant:ident) => { || $name::$variant };
    (@build $name:ident::$variant:ident($inner:ty)) => { $name::$variant };
    (@build $name:ident::$variant:ident { $($field:ident),+ }) => { |$($field),+| $name::$variant { $($field),+ } };
}

macro_rules! traits {
    ($($bound:path: $($type:ty),+;)+) => {$(
        const _: () = {
            const fn implements<T: $bound + Send + Sync>() {}
            $(implements::<$type>();)+
        };
    )+};
}

/// Reads these fields of structs that may gain more.
macro_rules! fields {
    ($($($name:ident)::+ { $($field:ident: $type:ty),+ })+) => {$(
        const _: fn($($name)::+) = |value| { $(let _: &$type = &value.$field;)+ };
    )+};
}

/// Defines a function with each signature, which calls the method of that name.
macro_rules! methods {
    ($owner:ty: $($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {$(
        const _: () = {
            fn call($($argument: $type),*) -> $result {
                <$owner>::$name($($argument),*)
            }
        };
    )+};
}

macro_rules! async_methods {
    ($owner:ty: $($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {$(
        const _: () = {
            async fn call($($argument: $type),*) -> $result {
                <$owner>::$name($($argument),*).await
            }
        };
    )+};
}
