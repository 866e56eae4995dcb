"""Measures how clearly a row of a CSV file consists of column names.

Among text, nothing proves that the first row is a header. A value counts as a name only for a reason that the values
below it do not share. Without any such value, the file is refused, so a missing reason costs an option and never a row.

Pure: this module does no I/O.
"""

import re
from collections import Counter
from collections.abc import Sequence
from itertools import zip_longest

from magnetar.cli.input.numbers import NO_VALUE

_WORDS = """
    account action address amount answer article author body brand carrier category city class code color colour column
    comment company contact content country created currency customer date day department description destination
    device email employee end event family field file first full gender genre group id item job key kind label language
    last level link location mail message model month name no note number order origin owner parent path phone place
    postcode price priority product quantity question reason region remark result role sku source start state status
    street subject summary supplier surname tag target team term text time title topic type unit updated url user
    username value word year zip
    adresse beschreibung bezeichnung datum kunde land nachname ort stadt vorname
    apellido ciudad cidade cognome descripción naam nom nombre nome país pays prénom ville
    adres adress ime imię isim jméno kaupunki město miasto nama namn navn nazwa nazwisko név nimi nume oraș şehir
    soyad stad tên város woonplaats
    адрес город имя місто название назва наименование описание прізвище страна фамилия фио όνομα πόλη
    الاسم اسم العنوان المدينة نام شهر שם עיר नाम शहर ชื่อ
    住所 名前 名字 名称 名稱 国家 地址 城市 姓名 氏名 类别 都市 도시 성명 이름 주소
"""
_USUAL = frozenset(_WORDS.split())
_GENERIC = re.compile(r"[a-z]+(_[a-z0-9]+)+|(col|column|field) ?\d+|[a-z ]+ (name|id|type)", re.IGNORECASE)
_LETTERS = ("abcdefghijklmnopqrstuvwxyz", "xyz")
_DIGIT = re.compile(r"\d")
REPEATS_MIN = 5
"""If each value of a column occurs this often, a row of data is unlikely to have another one."""


def names_in(row: Sequence[str], below: Sequence[Sequence[str]]) -> int:
    """Returns the number of reasons to take a row for the names of the rows below it."""
    given = [one for one in row if one]
    is_lower, is_upper = all(one[0].islower() for one in given), all(map(str.isupper, given))
    reasons = int(len(given) > 1 and ",".join(given).lower() in [",".join(one[: len(given)]) for one in _LETTERS])
    for name, column in zip(row, zip_longest(*below, fillvalue=""), strict=False):
        values = Counter(one for one in column if one.lower() not in NO_VALUE)
        if name.lower() in NO_VALUE or name in values:
            continue
        reasons += _is_usual(name) and 2 * sum(map(_is_usual, values)) <= len(values)
        reasons += bool(values) and (
            (not _DIGIT.search(name) and all(map(_DIGIT.search, values)))
            or (len(values) > 1 and min(values.values()) >= REPEATS_MIN)
            or ("@" not in name and all("@" in one for one in values))
            or (is_lower and all(one[0].isupper() for one in values))
            or (is_upper and len(name) > 3 and not any(map(str.isupper, values)))
        )
    return reasons


def _is_usual(name: str) -> bool:
    words = re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name[:100]).lower().replace("e-mail", "email"))
    is_listed = bool(words) and all(one in _USUAL or one.removesuffix("s") in _USUAL for one in words)
    return is_listed or name in _USUAL or bool(_GENERIC.fullmatch(name))
