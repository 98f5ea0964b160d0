//! Keeps types of earlier releases whose insides have changed. Only the programs of users need them.

/// Defines methods that call those of the same name on the field `inner`.
macro_rules! delegate {
    ($(fn $name:ident(self: $receiver:ty $(, $argument:ident: $kind:ty)*) $(-> $result:ty)?;)*) => {$(
        pub fn $name(self: $receiver $(, $argument: $kind)*) $(-> $result)? {
            self.inner.$name($($argument),*)
        }
    )*};
}

pub mod reservations;
pub mod scheduler;
