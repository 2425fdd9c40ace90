"""Generates Lua scripts that use what kvcore offers, for the comparison with Redis."""

import random
import re
from typing import Final

_NUMBERS: Final = [
    *map(str, (0, 1, 2, 3, -1, 7, 10, 2.5, -2.5, 0.1, 1e15, 1e-7, 123456.789, 1e20, 1e100)),
    "2^53",
    "0x10",
    "0xffffffffffffffffff",
    "9007199254740993",
    "1767139200.5",
    "16777619",
    "4294967291",
]
_STRINGS: Final = [
    "''",
    "'a'",
    "'10'",
    "' 7 '",
    "'0x1F'",
    "'1e2'",
    "'a\\0b'",
    "'tea time'",
    "'-Infinity'",
    "'1 .. 2 % 3 * x'",
    "[==[1 + ]] 2]==]",
    "ARGV[1]",
    "ARGV[2]",
]
_NUMERALS: Final = ["'10'", "' 7 '", "'0x1F'", "'1e2'", "'2.5'", "'-3'", "'9007199254740993'", "'0xffffffffffffffffff'"]
# `tonumber` keeps the compiler from making the constant -0, which Lua 5.1 confuses with the constant 0.
_FORMS: Final = {
    "number": [
        "(N + N)", "(N - N)", "(tonumber(N) * N)", "(N / 3)", "(N % 7)", "(-tonumber(N))", "#S", "#T", "(tonumber(S) or 0)",
        "(tonumber(S, 10) or 0)", "(tonumber('17', 16))", "math.floor(N)", "math.ceil(N)", "math.min(N, N)",
        "math.max(N, N)", "math.abs(N)", "math.fmod(N, 3)", "math.pow(2, 10)", "string.len(S)", "select('#', V, V)",
        "table.getn(T)", "(S:byte(1) or 0)", "('10' + N)", "math.log10(1000)",
        "(N % 0.1)", "(N % -2.5)", "(N % 4294967291)", "(Q % 7 % 0.3 * 2)", "(N % -2 ^ 2)", "(N % D)", "(N - N % 0.25)",
        "(16777619 * 4294967291 * 16777619 + N)", "(L * L * L * L * L * L * L * L * L * L * L * L)", "(L + L - Q)",
        "(D + D)", "(D - D)", "(D * D)", "(D / '4')", "(D ^ 2)", "(-D)", "math.floor(Q)", "math.ceil(Q)", "math.abs(D)",
        "math.min(Q, Q, Q)", "math.max(D, D)", "math.fmod(Q, D)", "math.sqrt(L)", "(math.modf(D) - math.modf(-2^62) - math.modf(-2^62))",
        "math.deg(D)",
        "string.len(N)", "tonumber(D)", "(tonumber(G, '16') or 0)", "(select(J, 1, 2, 3, 4, 5, 6, 7, 8, 9))",
    ],
    "string": [
        "(S .. S)", "(N .. '')", "tostring(N)", "tostring(B)", "type(V)", "string.sub(S, I, I)", "S:upper()",
        "string.reverse(S)", "string.format('%d %s', I, I)", "string.format('%.3f|%g|%5s', N, N, 'a')",
        "string.format('%d', I / 4)", "string.format('%s', S)",
        "table.concat({N, S, N}, ',')", "string.char(65, 0, 255)",
        "(N .. S .. N + 1 .. N)", "(N .. N % 3 .. (N .. N))", "string.sub(N, J, J)", "S:sub(J)", "string.upper(N)",
        "string.char('65', 66.5)", "string.format('%s|%5.2s|%%', N, N)", "string.format('%d|%x|%.1f', Q, J, D)",
        "string.format(N)", "string.format('%05s|%+x|%#d|%-+6.2f|%03d', D, J, J, D, J)", "(D .. D .. J)",
        "table.concat({1, 2, N}, N, '2', 3.5)", "tostring(1 .. 2 == '12')",
    ],
    "boolean": ["(N < N)", "(V == V)", "(not V)", "(N >= N)", "(pcall(error, V))", "(pcall(redis.call, W))"],
    "table": ["{V, V}", "{N, {S, {}}, B}", "{unpack(ARGV)}", "{S:byte(1, 3)}", "{select(2, V, V, V)}", "KEYS",
              "{unpack({1, 2, N}, J, '3')}", "{S:byte(J, J)}", "{next({5, 6}, 1)}"],
    "value": [
        "N", "S", "B", "T", "(V or V)", "(V and V)", "redis.pcall(W)", "redis.call(W)", "x", "list", "ARGV[9]",
        "redis.status_reply('FINE')", "redis.error_reply('MINE no')", "redis.error_reply('no')", "{ok = 'a\\r\\nb'}",
    ],
    "words": [
        "'GET', K", "'get', K", "'SET', K, N", "'SET', K, S", "'SET', K, S, 'NX'", "'SET', K, S, 'XX', 'GET'",
        "'SET', K, I, 'EX', 500000", "'INCR', K", "'INCRBY', K, N", "'DECRBY', K, I", "'DEL', K, K", "'EXISTS', K, K",
        "'MGET', unpack(KEYS)", "'MSET', K, S, K, N", "'SETNX', K, S", "'GETDEL', K", "'RENAME', K, K", "'TYPE', K",
        "'PEXPIRE', K, 7e8", "'EXPIRE', K, -1", "'PERSIST', K", "'PING'", "'ECHO', N",
        "'GETRANGE', K, I, I", "'TOUCH', K, K", "'RENAMENX', K, K", "'MSETEX', 1, K, S, 'NX', 'PXAT', 4e12",
        "'INCRBYFLOAT', KEYS[3], I / 4", "'GETEX', K", "'STRLEN', K", "'GET'", "'SET', K, B", "'SET', K, T",
        "'INCREX', K, 'BYINT', I, 'UBOUND', I", "'INCREX', K, 'LBOUND', I, 'SATURATE', 'PXAT', 4e12, 'ENX'",
        "'INCREX', KEYS[3], 'BYFLOAT', I / 4, 'LBOUND', I",
    ],
    "statement": [
        "x = V", "x = V", "redis.call(W)", "redis.call(W)", "redis.pcall(W)", "if B then A else A end",
        "for i = 1, 3 do A end", "table.insert(list, N)", "table.insert(list, 1, S)", "x = table.remove(list)",
        "x = table.remove(list, I)", "for _, item in ipairs(T) do x = item end", "if B then return V end",
        "x = {pcall(function() A return 1 end)} x = x[1]", "if B and B then error('mine') end",
        "if B and B then unknown = 1 end", "if B and B then x = unknown end",
        "x = L for i = 1, 70 do x = x + x end", "x = L for _, item in ipairs({S:byte(1, -1)}) do x = x * item * item end",
        "for key in pairs({[2^40] = 1}) do x = key * key end", "for i = '1', ' 2 ' do x = i .. '' end",
        "x = 3 x = x + (function() x = 5 return N end)()", "x = 3 x = x * (function() x = 5 return N end)()",
        "x = 3 x = x % (function() x = 5 return 2 end)()", "x = 3 x = x .. (function() x = 5 return S end)()",
        "x = table.remove(list, J)", "assert(B or B, S)", "x = (pcall(unpack, V))", "x = (pcall(ipairs, V))",
        "x = (pcall(function() return V .. V end))", "x = (pcall(function() return V % V end))", "x = (pcall(math.max, V))",
    ],
}  # fmt: skip
_KINDS: Final = {
    "N": "number",
    "S": "string",
    "B": "boolean",
    "T": "table",
    "V": "value",
    "W": "words",
    "A": "statement",
}
_LEAVES: Final = {
    "N": _NUMBERS,
    "S": _STRINGS,
    "B": ["true", "false"],
    "T": ["{}", "{1, 'a'}"],
    "V": ["x", "1", "'a'", "false"],
    "W": ["'GET', KEYS[1]"],
    "A": ["x = 1"],
    "I": ["-2", "0", "1", "2", "9"],
    "J": ["1", "'2'", "1.5", "'2.9'"],
    "D": _NUMERALS,
    "Q": [*_NUMERALS, "7", "2.5", "1767139200.5"],
    "G": ["'ff'", "' 0xFF '", "'-1'", "'ffffffffffffffff'", "'123456789abcdef01234'", "10", "'g'"],
    "L": ["#'tea time'", "('z'):byte()", "string.len(1e14 - 1)"],
    "K": ["KEYS[1]", "KEYS[2]"],
}


def generate_script(rng: random.Random) -> str:
    """Return a script for three keys and two arguments. In a form, a lone capital letter stands for another part."""

    def expand(letter: str, depth: int) -> str:
        if letter not in _KINDS or (depth > 1 and rng.random() < depth / 5):
            return f"({rng.choice(_LEAVES[letter])})" if letter in "NS" else rng.choice(_LEAVES[letter])

        form = rng.choice(_FORMS[_KINDS[letter]])
        text = re.sub(r"\b[NSBTVWAIJDQGLK]\b", lambda match: expand(match[0], depth + 1), form)
        return f"({text})" if letter == "S" else text

    statements = [expand("A", 0) for _ in range(rng.randrange(5))]
    return "\n".join(["local x, list = 0, {}", *statements, f"return {{{expand('V', 0)}, x, list}}"])
