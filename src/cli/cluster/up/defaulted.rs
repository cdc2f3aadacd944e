//! The value of a flag that has a default, but changes an existing cluster only if the user gives it.

use std::ffi::OsStr;
use std::fmt;

use clap::builder::TypedValueParser;
use clap::parser::ValueSource;
use clap::{Arg, Command, Error};

/// A flag's value or its default. Unlike with an `Option`, clap knows the default and shows it in the help.
#[derive(Clone, Debug, Default)]
pub struct Defaulted<T> {
    pub(super) value: T,
    is_given: bool,
}

impl<T: PartialEq> Defaulted<T> {
    /// Sets the value, which counts as given if it differs from the default.
    pub fn set(&mut self, value: T) {
        self.is_given |= value != self.value;
        self.value = value;
    }

    /// Returns the value if the user gave it.
    pub fn given(&self) -> Option<&T> {
        self.is_given.then_some(&self.value)
    }

    /// Returns whether the user asks for another value than `current`.
    pub(super) fn changes(&self, current: &T) -> bool {
        self.given().is_some_and(|value| value != current)
    }
}

impl<T: fmt::Display> fmt::Display for Defaulted<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(formatter)
    }
}

/// Parses a [`Defaulted`] with the parser of its value.
#[derive(Clone)]
pub(super) struct DefaultedParser<P>(pub(super) P);

impl<P: TypedValueParser> TypedValueParser for DefaultedParser<P> {
    type Value = Defaulted<P::Value>;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Self::Value, Error> {
        self.parse_ref_(command, arg, value, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<Self::Value, Error> {
        Ok(Defaulted { value: self.0.parse_ref(command, arg, value)?, is_given: source != ValueSource::DefaultValue })
    }
}
