//! Construction of generated Protobuf messages.

/// Builds a `#[non_exhaustive]` message, such as any of `envoy-types`, with the syntax of a struct expression.
///
/// Omitted fields have their defaults, or the values of a `..base`, which is evaluated first.
///
/// ```
/// # #[derive(Default)]
/// # struct Duration { seconds: i64, nanos: i32 }
/// use higuma_model::message;
///
/// let second = message!(Duration { seconds: 1 });
/// let nanos = 5;
/// let longer = message!(Duration { nanos, ..second });
/// assert_eq!((longer.seconds, longer.nanos), (1, 5));
/// ```
#[macro_export]
macro_rules! message {
    ($($path:ident)::+ { $($field:ident $(: $value:expr)?),+ $(,)? }) => {
        $crate::message!($($path)::+ { $($field $(: $value)?,)+ ..Default::default() })
    };
    ($($path:ident)::+ { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {{
        let mut message: $($path)::+ = $base;
        $(message.$field = $crate::message!(@value $field $($value)?);)+
        message
    }};
    (@value $field:ident) => {
        $field
    };
    (@value $field:ident $value:expr) => {
        $value
    };
}
