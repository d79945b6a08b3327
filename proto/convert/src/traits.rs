//! Conversion traits. The orphan rule forbids `From` here: both sides belong to other crates.

use yard_proto::convert::ConvertError;

/// A core type that has a wire representation.
pub trait ToProto {
    /// The wire representation.
    type Proto;

    /// Converts the value to its wire representation.
    #[must_use]
    fn to_proto(&self) -> Self::Proto;
}

/// A core type that can be built from a message of type `M`, without errors.
pub trait FromProto<M> {
    /// Converts the message. Limits are not checked here.
    #[must_use]
    fn from_proto(message: M) -> Self;
}

/// A core enum with the same variants as a protobuf enum.
pub trait FromProtoEnum: Sized {
    /// Returns the variant with this protobuf number. `field` names the message field in errors.
    ///
    /// # Errors
    /// If the number is zero (unspecified) or unknown to this version.
    fn from_number(field: &'static str, number: i32) -> Result<Self, ConvertError>;

    /// Like [`FromProtoEnum::from_number`], but zero (unspecified) gives the default.
    ///
    /// # Errors
    /// If the number is unknown to this version.
    fn from_number_or_default(field: &'static str, number: i32) -> Result<Self, ConvertError>
    where
        Self: Default,
    {
        if number == 0 { Ok(Self::default()) } else { Self::from_number(field, number) }
    }
}
