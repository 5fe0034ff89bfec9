//! Encodes tokens as text: Crockford base32 in groups of five, with a Reed-Solomon code as the checksum.
//!
//! A token has one block (seed) or two (join token) of 16 bytes. Each block is a code word of 31 symbols over GF(32): a
//! virtual symbol, which is not written and depends on the token's kind and the block's position; 26 symbols of data
//! (128 bits and two zero bits); and 4 symbols of checksum. The code's distance is 5, so up to four wrong characters in
//! a block are always detected. That includes every single substitution and every swap of neighbours, and those can
//! also be located.

use zeroize::{Zeroize as _, Zeroizing};

use crate::token::{SECRET_LENGTH, TokenKind};

const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
const GROUP_LENGTH: usize = 5;
const DATA_SYMBOLS: usize = 26;
const CHECKSUM_SYMBOLS: usize = 4;
/// Characters in a block.
const BLOCK_SYMBOLS: usize = DATA_SYMBOLS + CHECKSUM_SYMBOLS;
/// Longest text that is parsed, in bytes: a join token with spaces and long dashes between its groups.
const MAX_TEXT_LENGTH: usize = 320;

/// The typing error, if a single one explains the mismatch. Groups have five characters and are counted from 1, without
/// the prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Typo {
    /// One character is wrong.
    Character {
        /// The character's group.
        group: usize,
        /// The character's position in the group, counted from 1.
        position: usize,
    },
    /// This character and the next were swapped.
    Swapped {
        /// The first character's group.
        group: usize,
        /// The first character's position in the group, counted from 1.
        position: usize,
    },
    /// The letter after `kb1` does not match the rest of the token.
    Prefix,
}

/// Why a text is not a valid token. Never contains any part of the token except its prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not begin like a token.
    #[error("a text that is not a token: tokens begin with kb1s- (seed), kb1c- (control plane) or kb1w- (worker)")]
    NotAToken,
    /// The token is in the format of a later kubeboot version.
    #[error("a token of version {0}; this release reads version 1")]
    UnsupportedVersion(u32),
    /// The text has a character that no token has.
    #[error("a token with a character that tokens do not have: {character:?}, character {position} of group {group}")]
    InvalidCharacter {
        /// The character. It is safe to show because no token contains it.
        character: char,
        /// The character's group, counted from 1.
        group: usize,
        /// The character's position in the group, counted from 1.
        position: usize,
    },
    /// The token is too short or too long.
    #[error("a token with {actual} characters after its prefix instead of {expected}")]
    Length {
        /// The expected number of characters after the prefix, without hyphens.
        expected: usize,
        /// The actual number of characters.
        actual: usize,
    },
    /// The checksum does not match. Contains the typing error if it could be located.
    #[error("a token {}", describe_typo(*.0))]
    Checksum(Option<Typo>),
}

fn describe_typo(typo: Option<Typo>) -> String {
    match typo {
        Some(Typo::Character { group, position }) => {
            format!("with a typing error: character {position} of group {group} is wrong")
        }
        Some(Typo::Swapped { group, position }) => {
            format!("with a typing error: character {position} of group {group} and the next one are swapped")
        }
        Some(Typo::Prefix) => "whose prefix does not match the rest of it".to_owned(),
        None => "with more than one typing error".to_owned(),
    }
}

type SecretBlock = Zeroizing<[u8; SECRET_LENGTH]>;

pub(super) fn encode_token(kind: TokenKind, blocks: &[&[u8; SECRET_LENGTH]]) -> Zeroizing<String> {
    let mut out =
        Zeroizing::new(String::with_capacity(5 + blocks.len() * (BLOCK_SYMBOLS + BLOCK_SYMBOLS / GROUP_LENGTH)));
    out.push_str("kb1");
    out.push(encode_kind(kind));
    for (index, block) in blocks.iter().enumerate() {
        let mut symbols = split_into_symbols(block);
        let mut check = compute_checksum(choose_virtual_symbol(kind, index), &symbols);
        for (position, symbol) in symbols.iter().chain(&check).enumerate() {
            if position % GROUP_LENGTH == 0 {
                out.push('-');
            }
            out.push(char::from(ALPHABET[usize::from(*symbol)]));
        }
        symbols.zeroize();
        check.zeroize();
    }
    out
}

/// Returns a token's kind and blocks: one for a seed, two for a join token.
pub(super) fn decode_token(text: &str) -> Result<(TokenKind, Vec<SecretBlock>), TokenError> {
    let text = remove_copying_artifacts(text)?;
    let (kind, rest) = parse_prefix(&text)?;
    let symbols = decode_symbols(rest)?;
    let count = count_blocks(kind);
    if symbols.len() != count * BLOCK_SYMBOLS {
        return Err(TokenError::Length { expected: count * BLOCK_SYMBOLS, actual: symbols.len() });
    }
    let mut out = Vec::with_capacity(count);
    for (index, chunk) in symbols.as_chunks::<BLOCK_SYMBOLS>().0.iter().enumerate() {
        let word = Zeroizing::new(*chunk);
        if !is_valid_block(choose_virtual_symbol(kind, index), &word) {
            return Err(TokenError::Checksum(locate_typo(kind, index, &word)));
        }
        out.push(join_symbols(&word).ok_or(TokenError::Checksum(None))?);
    }
    Ok((kind, out))
}

fn encode_kind(kind: TokenKind) -> char {
    match kind {
        TokenKind::Seed => 's',
        TokenKind::ControlPlane => 'c',
        TokenKind::Worker => 'w',
        TokenKind::Fleet => 'f',
    }
}

fn count_blocks(kind: TokenKind) -> usize {
    match kind {
        TokenKind::Seed => 1,
        TokenKind::ControlPlane | TokenKind::Worker | TokenKind::Fleet => 2,
    }
}

/// Returns the symbol that is not written. It binds a block to the token's kind and to the block's position.
fn choose_virtual_symbol(kind: TokenKind, block_index: usize) -> u8 {
    match (kind, block_index) {
        (TokenKind::Seed, _) => 1,
        (TokenKind::ControlPlane, 0) => 2,
        (TokenKind::ControlPlane, _) => 3,
        (TokenKind::Worker, 0) => 4,
        (TokenKind::Worker, _) => 5,
        (TokenKind::Fleet, 0) => 6,
        (TokenKind::Fleet, _) => 7,
    }
}

/// Removes what a token gains when it is copied from a web page, a chat or a wrapped line: quotes, spaces and invisible
/// characters. Long dashes become hyphens.
fn remove_copying_artifacts(text: &str) -> Result<Zeroizing<String>, TokenError> {
    if text.len() > MAX_TEXT_LENGTH {
        return Err(TokenError::NotAToken);
    }
    let mut out = Zeroizing::new(String::with_capacity(text.len()));
    for character in text.chars() {
        match character {
            '"' | '\'' | '`' | '\u{201c}'..='\u{201f}' | '\u{2018}'..='\u{201b}' => {}
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {}
            '\u{2010}'..='\u{2015}' | '\u{2212}' => out.push('-'),
            other if other.is_whitespace() => {}
            other => out.push(other),
        }
    }
    Ok(out)
}

/// Splits `kb1s-…` into the kind and the text after the hyphen.
fn parse_prefix(text: &str) -> Result<(TokenKind, &str), TokenError> {
    let (head, rest) = text.split_once('-').ok_or(TokenError::NotAToken)?;
    let head = head.to_ascii_lowercase();
    // `1`, `l` and `I` look alike on a screen.
    let tail = head.strip_prefix("kb").ok_or(TokenError::NotAToken)?.replace(['l', 'i'], "1");
    let digits = tail.trim_end_matches(|c: char| !c.is_ascii_digit());
    let version: u32 = digits.parse().map_err(|_| TokenError::NotAToken)?;
    if version != 1 || digits.len() != 1 {
        return Err(TokenError::UnsupportedVersion(version));
    }
    let kind = match &tail[digits.len()..] {
        "s" => TokenKind::Seed,
        "c" => TokenKind::ControlPlane,
        "w" => TokenKind::Worker,
        "f" => TokenKind::Fleet,
        _ => return Err(TokenError::NotAToken),
    };
    Ok((kind, rest))
}

fn decode_symbols(text: &str) -> Result<Zeroizing<Vec<u8>>, TokenError> {
    let mut out = Zeroizing::new(Vec::with_capacity(MAX_TEXT_LENGTH));
    for character in text.chars().filter(|c| *c != '-') {
        let position = out.len();
        let error = TokenError::InvalidCharacter {
            character,
            group: position / GROUP_LENGTH + 1,
            position: position % GROUP_LENGTH + 1,
        };
        let symbol = decode_symbol(character).ok_or(error)?;
        out.push(symbol);
    }
    Ok(out)
}

/// Decodes a character according to Crockford's base32.
fn decode_symbol(character: char) -> Option<u8> {
    let upper = match character.to_ascii_uppercase() {
        'O' => '0',
        'I' | 'L' => '1',
        other => other,
    };
    let byte = u8::try_from(upper).ok()?;
    ALPHABET.iter().position(|letter| *letter == byte).and_then(|value| u8::try_from(value).ok())
}

/// Splits 128 bits into 26 symbols of five bits, most significant first. The last two bits are zero.
fn split_into_symbols(block: &[u8; SECRET_LENGTH]) -> [u8; DATA_SYMBOLS] {
    let number = u128::from_be_bytes(*block);
    let mut out = [0; DATA_SYMBOLS];
    for (index, symbol) in out.iter_mut().enumerate() {
        let shift = 5 * (DATA_SYMBOLS - 1 - index);
        // 130 bits: the number followed by two zero bits.
        let bits = if shift >= 2 { number >> (shift - 2) } else { number << (2 - shift) };
        *symbol = (bits & 31) as u8;
    }
    out
}

/// The inverse of [`split_into_symbols`]. Returns none if one of the last two bits is set.
fn join_symbols(word: &[u8; BLOCK_SYMBOLS]) -> Option<SecretBlock> {
    let mut number: u128 = 0;
    for symbol in &word[..DATA_SYMBOLS - 1] {
        number = (number << 5) | u128::from(*symbol);
    }
    let last = word[DATA_SYMBOLS - 1];
    number = (number << 3) | u128::from(last >> 2);
    (last & 3 == 0).then(|| Zeroizing::new(number.to_be_bytes()))
}

/// Multiplies in GF(32) with the primitive polynomial x⁵+x²+1.
fn multiply(a: u8, b: u8) -> u8 {
    let mut product = 0;
    let mut shifted = a;
    for bit in 0..5 {
        if b >> bit & 1 == 1 {
            product ^= shifted;
        }
        shifted <<= 1;
        if shifted & 32 != 0 {
            shifted ^= 0b10_0101;
        }
    }
    product
}

/// The coefficients of (x−α)(x−α²)(x−α³)(x−α⁴) with α = 2, highest first and without the leading one.
const GENERATOR: [u8; CHECKSUM_SYMBOLS] = [30, 6, 9, 17];

/// Computes the checksum: shifts the data by the checksum's length and returns the remainder of its division by the
/// generator.
fn compute_checksum(first: u8, data: &[u8; DATA_SYMBOLS]) -> [u8; CHECKSUM_SYMBOLS] {
    let mut remainder = [0; CHECKSUM_SYMBOLS];
    for symbol in std::iter::once(&first).chain(data) {
        let factor = symbol ^ remainder[0];
        for index in 0..CHECKSUM_SYMBOLS {
            let next = remainder.get(index + 1).copied().unwrap_or(0);
            remainder[index] = next ^ multiply(factor, GENERATOR[index]);
        }
    }
    remainder
}

/// Returns whether the checksum matches the virtual symbol `first` and the data.
fn is_valid_block(first: u8, word: &[u8; BLOCK_SYMBOLS]) -> bool {
    let mut data = [0; DATA_SYMBOLS];
    data.copy_from_slice(&word[..DATA_SYMBOLS]);
    let matches = compute_checksum(first, &data) == word[DATA_SYMBOLS..];
    data.zeroize();
    matches
}

/// Finds the single typing error that explains a wrong block, in at most 30 × 31 + 29 + 5 attempts.
fn locate_typo(kind: TokenKind, block_index: usize, word: &[u8; BLOCK_SYMBOLS]) -> Option<Typo> {
    let first = choose_virtual_symbol(kind, block_index);
    let mut tried = Zeroizing::new(*word);
    let group_and_position = |index: usize| {
        let index = block_index * BLOCK_SYMBOLS + index;
        (index / GROUP_LENGTH + 1, index % GROUP_LENGTH + 1)
    };
    for index in 0..BLOCK_SYMBOLS {
        for difference in 1..32 {
            tried[index] = word[index] ^ difference;
            if is_valid_block(first, &tried) {
                let (group, position) = group_and_position(index);
                return Some(Typo::Character { group, position });
            }
        }
        tried[index] = word[index];
    }
    for index in 0..BLOCK_SYMBOLS - 1 {
        tried.swap(index, index + 1);
        if is_valid_block(first, &tried) {
            let (group, position) = group_and_position(index);
            return Some(Typo::Swapped { group, position });
        }
        tried.swap(index, index + 1);
    }
    (1..=5).any(|other| other != first && is_valid_block(other, word)).then_some(Typo::Prefix)
}

#[cfg(test)]
mod tests {
    use crate::token::encoding::*;

    #[test]
    fn generator_has_four_powers_of_alpha_as_roots() {
        let mut alpha = 1;
        for _ in 0..CHECKSUM_SYMBOLS {
            alpha = multiply(alpha, 2);
            let value = GENERATOR.iter().fold(1, |sum, coefficient| multiply(sum, alpha) ^ coefficient);
            assert_eq!(value, 0);
        }
    }

    #[test]
    fn alpha_generates_the_field() {
        let mut seen = [false; 32];
        let mut power = 1;
        for _ in 0..31 {
            assert!(!seen[usize::from(power)]);
            seen[usize::from(power)] = true;
            power = multiply(power, 2);
        }
        assert_eq!(power, 1);
    }
}
