//! Splits MessagePack into tokens.

use std::fmt::Display;

use rmp::Marker;
use serde::de::{Error as _, Expected, Unexpected};

/// An error from the MessagePack decoder.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct MsgpackReadError(Box<str>);

impl serde::de::Error for MsgpackReadError {
    #[cold]
    fn custom<T: Display>(message: T) -> Self {
        Self(message.to_string().into())
    }
}

pub(super) type Result<T> = std::result::Result<T, MsgpackReadError>;

/// A scalar, or the length of the array or map that follows.
pub(super) enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    Bytes(&'de [u8]),
    Array(usize),
    Map(usize),
}

impl Token<'_> {
    /// Returns the error for a token of the wrong type. It omits the value, which may be a secret.
    #[cold]
    pub fn mismatch(&self, expected: &dyn Expected) -> MsgpackReadError {
        let found = match self {
            Token::Nil => "nil",
            Token::Bool(_) => "boolean",
            Token::Unsigned(_) | Token::Signed(_) | Token::Float(_) => "number",
            Token::Text(_) => "string",
            Token::Bytes(_) => "bytes",
            Token::Array(_) => "array",
            Token::Map(_) => "map",
        };
        MsgpackReadError::invalid_type(Unexpected::Other(found), expected)
    }
}

pub(super) struct Reader<'de> {
    input: &'de [u8],
    depth_left: usize,
}

impl<'de> Reader<'de> {
    pub fn new(input: &'de [u8], depth_max: usize) -> Self {
        Reader {
            input,
            depth_left: depth_max,
        }
    }

    pub fn remaining(&self) -> usize {
        self.input.len()
    }

    /// Reads the next token. Inlining it would copy the parser into every decoded type.
    #[inline(never)]
    pub fn token(&mut self) -> Result<Token<'de>> {
        let [marker] = self.fixed()?;
        Ok(match Marker::from_u8(marker) {
            Marker::Null => Token::Nil,
            Marker::False => Token::Bool(false),
            Marker::True => Token::Bool(true),
            Marker::FixPos(value) => Token::Unsigned(value.into()),
            Marker::U8 => Token::Unsigned(u8::from_be_bytes(self.fixed()?).into()),
            Marker::U16 => Token::Unsigned(u16::from_be_bytes(self.fixed()?).into()),
            Marker::U32 => Token::Unsigned(u32::from_be_bytes(self.fixed()?).into()),
            Marker::U64 => Token::Unsigned(u64::from_be_bytes(self.fixed()?)),
            Marker::FixNeg(value) => Token::Signed(value.into()),
            Marker::I8 => Token::Signed(i8::from_be_bytes(self.fixed()?).into()),
            Marker::I16 => Token::Signed(i16::from_be_bytes(self.fixed()?).into()),
            Marker::I32 => Token::Signed(i32::from_be_bytes(self.fixed()?).into()),
            Marker::I64 => Token::Signed(i64::from_be_bytes(self.fixed()?)),
            Marker::F32 => Token::Float(f32::from_be_bytes(self.fixed()?).into()),
            Marker::F64 => Token::Float(f64::from_be_bytes(self.fixed()?)),
            Marker::FixStr(length) => text(self.take(length.into())?)?,
            Marker::Str8 => text(self.prefixed(1)?)?,
            Marker::Str16 => text(self.prefixed(2)?)?,
            Marker::Str32 => text(self.prefixed(4)?)?,
            Marker::Bin8 => Token::Bytes(self.prefixed(1)?),
            Marker::Bin16 => Token::Bytes(self.prefixed(2)?),
            Marker::Bin32 => Token::Bytes(self.prefixed(4)?),
            Marker::FixArray(length) => Token::Array(length.into()),
            Marker::Array16 => Token::Array(self.length(2)?),
            Marker::Array32 => Token::Array(self.length(4)?),
            Marker::FixMap(length) => Token::Map(length.into()),
            Marker::Map16 => Token::Map(self.length(2)?),
            Marker::Map32 => Token::Map(self.length(4)?),
            // Optimus writes no extension types.
            _ => {
                return Err(MsgpackReadError::custom(format_args!(
                    "unsupported marker {marker:#04x}"
                )));
            }
        })
    }

    /// Consumes the next byte if it is `marker`, and returns whether it was.
    #[inline]
    pub fn skip(&mut self, marker: Marker) -> bool {
        match self.input {
            [first, rest @ ..] if *first == marker.to_u8() => {
                self.input = rest;
                true
            }
            _ => false,
        }
    }

    /// Reads a 128-bit integer, which is written as 16 bytes.
    pub fn wide_integer(&mut self) -> Result<i128> {
        match self.token()? {
            Token::Unsigned(value) => Ok(value.into()),
            Token::Signed(value) => Ok(value.into()),
            Token::Bytes(bytes) => bytes
                .try_into()
                .map(i128::from_be_bytes)
                .map_err(MsgpackReadError::custom),
            other => Err(other.mismatch(&"a 128-bit integer")),
        }
    }

    /// Starts an array or map.
    pub fn enter(&mut self) -> Result<()> {
        if self.depth_left <= 1 {
            return Err(MsgpackReadError::custom("depth limit exceeded"));
        }
        self.depth_left -= 1;
        Ok(())
    }

    /// Ends an array or map, whose items must all have been read.
    pub fn leave(&mut self, unread: usize) -> Result<()> {
        self.depth_left += 1;
        if unread > 0 {
            return Err(MsgpackReadError::custom(
                "an array or map has more items than expected",
            ));
        }
        Ok(())
    }

    fn take(&mut self, length: usize) -> Result<&'de [u8]> {
        let (taken, rest) = self.input.split_at_checked(length).ok_or_else(truncated)?;
        self.input = rest;
        Ok(taken)
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (taken, rest) = self.input.split_first_chunk().ok_or_else(truncated)?;
        self.input = rest;
        Ok(*taken)
    }

    /// Reads a big-endian length of `width` bytes.
    fn length(&mut self, width: usize) -> Result<usize> {
        Ok(self
            .take(width)?
            .iter()
            .fold(0, |length, &byte| (length << 8) | usize::from(byte)))
    }

    /// Reads a length of `width` bytes, and then that many bytes.
    fn prefixed(&mut self, width: usize) -> Result<&'de [u8]> {
        let length = self.length(width)?;
        self.take(length)
    }
}

fn text(bytes: &[u8]) -> Result<Token<'_>> {
    str::from_utf8(bytes)
        .map(Token::Text)
        .map_err(MsgpackReadError::custom)
}

fn truncated() -> MsgpackReadError {
    MsgpackReadError::custom("unexpected end of input")
}
