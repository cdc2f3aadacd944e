//! The signatures of all functions and operators: CEL's own, and the libraries of Kubernetes 1.37
//! (`pkg/cel/environment`).
//!
//! Pure. Used by `check`. The implementations are in `library`.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use super::types::Type;

/// One overload of a function.
#[derive(Debug)]
pub(super) struct Overload {
    /// It is a method on its first argument: `a.f(b)`.
    pub member: bool,
    /// The argument types, including the receiver.
    pub args: Vec<Type>,
    pub result: Type,
}

/// The number of type parameters in one overload, numbered from 0.
pub(super) const PARAMS: usize = 2;

/// One overload on each line: `name(arguments) result`, or `type:name(arguments) result` for a method. `A` and `B` are
/// type parameters, and `$` expands to each type after `for`.
const LIBRARY: &str = "
!_(bool) bool
-_($) $ for int double
_==_(A, A) bool
_!=_(A, A) bool
_+_($, $) $ for int uint double string bytes list(A) duration
_+_(timestamp, duration) timestamp
_+_(duration, timestamp) timestamp
_-_($, $) $ for int uint double duration
_-_(timestamp, timestamp) duration
_-_(timestamp, duration) timestamp
_*_($, $) $ for int uint double
_/_($, $) $ for int uint double
_%_($, $) $ for int uint
@in(A, list(A)) bool
@in(A, map(A, B)) bool
_[_](list(A), int) A
_[_](map(A, B), A) B
_[_](optional(list(A)), int) optional(A)
_[_](optional(map(A, B)), A) optional(B)
_[?_](list(A), int) optional(A)
_[?_](map(A, B), A) optional(B)
_[?_](optional(list(A)), int) optional(A)
_[?_](optional(map(A, B)), A) optional(B)

size($) int for string bytes list(A) map(A,B)
$:size() int for string bytes list(A) map(A,B)
type(A) type
dyn(A) dyn
bool($) bool for bool string
bytes($) bytes for bytes string
double($) double for double int uint string
int($) int for int uint double string timestamp duration
uint($) uint for uint int double string
string($) string for string bool int uint double bytes timestamp duration net.IP net.CIDR
timestamp($) timestamp for timestamp string int
duration($) duration for duration string int
string:contains(string) bool
string:startsWith(string) bool
string:endsWith(string) bool
string:matches(string) bool
matches(string, string) bool
timestamp:$() int for getFullYear getMonth getDayOfYear getDayOfMonth getDate getDayOfWeek getHours getMinutes getSeconds getMilliseconds
timestamp:$(string) int for getFullYear getMonth getDayOfYear getDayOfMonth getDate getDayOfWeek getHours getMinutes getSeconds getMilliseconds
duration:$() int for getHours getMinutes getSeconds getMilliseconds

optional.of(A) optional(A)
optional.ofNonZeroValue(A) optional(A)
optional.none() optional(A)
optional.unwrap(list(optional(A))) list(A)
list(optional(A)):unwrapOpt() list(A)
optional(A):hasValue() bool
optional(A):value() A
optional(A):or(optional(A)) optional(A)
optional(A):orValue(A) A
list(A):first() optional(A)
list(A):last() optional(A)

string:charAt(int) string
string:indexOf(string) int
string:indexOf(string, int) int
string:lastIndexOf(string) int
string:lastIndexOf(string, int) int
string:lowerAscii() string
string:upperAscii() string
string:replace(string, string) string
string:replace(string, string, int) string
string:split(string) list(string)
string:split(string, int) list(string)
string:substring(int) string
string:substring(int, int) string
string:trim() string
string:format(list(dyn)) string
strings.quote(string) string
list(string):join() string
list(string):join(string) string

sets.contains(list(A), list(A)) bool
sets.equivalent(list(A), list(A)) bool
sets.intersects(list(A), list(A)) bool

list(A):slice(int, int) list(A)
list(dyn):flatten() list(dyn)
list(dyn):flatten(int) list(dyn)
list($):sort() list($) for int uint double bool duration timestamp string bytes
lists.range(int) list(int)
list(A):reverse() list(A)
list(A):distinct() list(A)
list($):isSorted() bool for int uint double bool duration timestamp string bytes
list($):sum() $ for int uint double duration
list($):min() $ for int uint double bool duration timestamp string bytes
list($):max() $ for int uint double bool duration timestamp string bytes
list(A):indexOf(A) int
list(A):lastIndexOf(A) int
dyn:includes(dyn) bool

string:find(string) string
string:findAll(string) list(string)
string:findAll(string, int) list(string)

url(string) kubernetes.URL
isURL(string) bool
kubernetes.URL:$() string for getScheme getHost getHostname getPort getEscapedPath
kubernetes.URL:getQuery() map(string, list(string))

ip(string) net.IP
isIP(string) bool
ip.isCanonical(string) bool
net.IP:family() int
net.IP:$() bool for isUnspecified isLoopback isLinkLocalMulticast isLinkLocalUnicast isGlobalUnicast
cidr(string) net.CIDR
isCIDR(string) bool
net.CIDR:containsIP($) bool for string net.IP
net.CIDR:containsCIDR($) bool for string net.CIDR
net.CIDR:ip() net.IP
net.CIDR:masked() net.CIDR
net.CIDR:prefixLength() int

quantity(string) kubernetes.Quantity
isQuantity(string) bool
kubernetes.Quantity:sign() int
kubernetes.Quantity:isInteger() bool
kubernetes.Quantity:asInteger() int
kubernetes.Quantity:asApproximateFloat() double
kubernetes.Quantity:$(kubernetes.Quantity) bool for isGreaterThan isLessThan
kubernetes.Quantity:compareTo(kubernetes.Quantity) int
kubernetes.Quantity:add($) kubernetes.Quantity for kubernetes.Quantity int
kubernetes.Quantity:sub($) kubernetes.Quantity for kubernetes.Quantity int

semver(string) kubernetes.Semver
semver(string, bool) kubernetes.Semver
isSemver(string) bool
isSemver(string, bool) bool
kubernetes.Semver:$() int for major minor patch
kubernetes.Semver:$(kubernetes.Semver) bool for isGreaterThan isLessThan
kubernetes.Semver:compareTo(kubernetes.Semver) int

format.named(string) optional(kubernetes.NamedFormat)
format.$() kubernetes.NamedFormat for dns1123Label dns1123Subdomain dns1035Label qualifiedName dns1123LabelPrefix dns1123SubdomainPrefix dns1035LabelPrefix labelValue uri uuid byte date datetime
kubernetes.NamedFormat:validate(string) optional(list(string))

kubernetes.authorization.Authorizer:path(string) kubernetes.authorization.PathCheck
kubernetes.authorization.Authorizer:group(string) kubernetes.authorization.GroupCheck
kubernetes.authorization.Authorizer:serviceAccount(string, string) kubernetes.authorization.Authorizer
kubernetes.authorization.GroupCheck:resource(string) kubernetes.authorization.ResourceCheck
kubernetes.authorization.ResourceCheck:$(string) kubernetes.authorization.ResourceCheck for subresource namespace name fieldSelector labelSelector
kubernetes.authorization.ResourceCheck:check(string) kubernetes.authorization.Decision
kubernetes.authorization.PathCheck:check(string) kubernetes.authorization.Decision
kubernetes.authorization.Decision:allowed() bool
kubernetes.authorization.Decision:errored() bool
kubernetes.authorization.Decision:$() string for reason error

jsonpatch.escapeKey(string) string
";

/// The types that support ordering comparisons.
const ORDERED: [&str; 8] = ["int", "uint", "double", "bool", "string", "bytes", "timestamp", "duration"];

static FUNCTIONS: LazyLock<HashMap<&'static str, Vec<Overload>>> = LazyLock::new(|| {
    let mut all: HashMap<&'static str, Vec<Overload>> = HashMap::new();
    let mut add = |line: &str| {
        let (name, overload) = read(line);
        // Each distinct name is stored once, for the lifetime of the program.
        let known = all.keys().find(|known| **known == name).copied();
        all.entry(known.unwrap_or_else(|| Box::leak(name.into_boxed_str()))).or_default().push(overload);
    };
    for line in LIBRARY.lines().filter(|line| !line.is_empty()) {
        match line.split_once(" for ") {
            Some((form, each)) => each.split(' ').for_each(|each| add(&form.replace('$', each))),
            None => add(line),
        }
    }
    for sign in ["<", "<=", ">", ">="] {
        for (n, a) in ORDERED.iter().enumerate() {
            let numbers = if n < 3 { &ORDERED[..3] } else { &ORDERED[n..=n] };
            numbers.iter().for_each(|b| add(&format!("_{sign}_({a}, {b}) bool")));
        }
    }
    all
});

/// The static name and the overloads of a function, or `None` if it does not exist.
pub(super) fn overloads(name: &str) -> Option<(&'static str, &'static [Overload])> {
    FUNCTIONS.get_key_value(name).map(|(name, all)| (*name, &all[..]))
}

/// Parses a line whose `$` has been expanded.
fn read(line: &str) -> (String, Overload) {
    let (receiver, rest) = match line.split_once(':') {
        Some((receiver, rest)) => (Some(of(receiver)), rest),
        None => (None, line),
    };
    // The first parenthesis opens the arguments, unless the operator's name contains a bracket.
    let open = rest.find("](").map_or_else(|| rest.find('('), |at| Some(at + 1)).unwrap_or(rest.len());
    let close = matching(rest, open);
    let mut args: Vec<Type> = receiver.iter().cloned().collect();
    args.extend(parts(&rest[open + 1..close]).into_iter().map(of));
    let overload = Overload { member: receiver.is_some(), args, result: of(rest[close + 1..].trim()) };
    (rest[..open].to_owned(), overload)
}

/// Finds the bracket that closes the one at `open`.
fn matching(text: &str, open: usize) -> usize {
    let mut depth = 0;
    for (at, c) in text.char_indices().skip_while(|(at, _)| *at < open) {
        match c {
            '(' => depth += 1,
            ')' if depth == 1 => return at,
            ')' => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

/// Splits at the commas outside of brackets.
fn parts(text: &str) -> Vec<&str> {
    let (mut parts, mut begin, mut depth) = (vec![], 0, 0);
    for (at, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(text[begin..at].trim());
                begin = at + 1;
            }
            _ => {}
        }
    }
    parts.extend(Some(text[begin..].trim()).filter(|last| !last.is_empty()));
    parts
}

/// The opaque types, which only library functions can inspect.
const OPAQUE: [&str; 11] = [
    "kubernetes.URL",
    "net.IP",
    "net.CIDR",
    "kubernetes.Quantity",
    "kubernetes.Semver",
    "kubernetes.NamedFormat",
    super::AUTHORIZER,
    "kubernetes.authorization.PathCheck",
    "kubernetes.authorization.GroupCheck",
    "kubernetes.authorization.ResourceCheck",
    "kubernetes.authorization.Decision",
];

fn of(written: &str) -> Type {
    if let Some((name, within)) = written.strip_suffix(')').and_then(|rest| rest.split_once('(')) {
        let mut parts = parts(within).into_iter().map(of);
        let mut next = || parts.next().unwrap_or(Type::Dyn);
        return match name {
            "list" => Type::list(next()),
            "map" => Type::map(next(), next()),
            _ => Type::Optional(Arc::new(next())),
        };
    }
    match written {
        "A" => Type::Param(0),
        "B" => Type::Param(1),
        "null" => Type::Null,
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::String,
        "bytes" => Type::Bytes,
        "timestamp" => Type::Timestamp,
        "duration" => Type::Duration,
        "type" => Type::Type,
        other => OPAQUE.iter().find(|known| **known == other).map_or(Type::Dyn, |known| Type::Opaque(known)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overload_table_is_parsed_correctly() {
        let said = |name: &str| -> Vec<String> {
            let (_, all) = overloads(name).expect(name);
            let args = |one: &Overload| one.args.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            all.iter()
                .map(|one| format!("{}({}) {}", if one.member { "." } else { "" }, args(one), one.result))
                .collect()
        };
        assert_eq!(said("_[_]")[1], "(map(_var0, _var1), _var0) _var1");
        assert_eq!(said("containsIP"), [".(net.CIDR, string) bool", ".(net.CIDR, net.IP) bool"]);
        assert_eq!(said("optional.of"), ["(_var0) optional_type(_var0)"]);
        assert_eq!(said("_<_").len(), 14);
        assert_eq!(said("sum").len(), 4);
        assert_eq!(said("size")[3], "(map(_var0, _var1)) int");
        assert!(said("check").iter().all(|one| one.ends_with(") kubernetes.authorization.Decision")));
        // Every type name in the table must be a known type.
        for (name, all) in FUNCTIONS.iter() {
            let is_dyn = |one: &Overload| one.result == Type::Dyn;
            assert!(*name == "dyn" || !all.iter().any(is_dyn), "{name}");
        }
    }
}
