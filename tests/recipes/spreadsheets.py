"""A catalog as people and Excel save it, and files that have no certain meaning."""

ARTICLES = {"T-1": "Théière à 9 €", "T-2": "„Maß“; 1,5 l", "5012345678900": 'Tray 12"'}
CLEAN = 'sku,name\nT-1,Théière à 9 €\nT-2,"„Maß“; 1,5 l"\n5012345678900,"Tray 12"""\n'
EXCEL = CLEAN.replace("\n", "\r\n")
SEMICOLONS = 'sku;name\r\nT-1;Théière à 9 €\r\nT-2;"„Maß“; 1,5 l"\r\n5012345678900;"Tray 12"""\r\n'
TABS = 'sku\tname\r\nT-1\tThéière à 9 €\r\nT-2\t„Maß“; 1,5 l\r\n5012345678900\t"Tray 12"""\r\n'

READABLE = {
    "clean": CLEAN.encode(),
    "utf-8 with a mark": EXCEL.encode("utf-8-sig"),
    "windows encoding": EXCEL.encode("cp1252"),
    "semicolons": SEMICOLONS.encode("cp1252"),
    "unicode text": TABS.encode("utf-16"),
    "carriage returns": CLEAN.replace("\n", "\r").encode(),
    "cleared rows": (EXCEL.replace("T-2", ",\r\n\r\nT-2") + " , \r\n").encode(),
    "header in capitals": CLEAN.replace("sku,name", "Sku , NAME").encode(),
    "spaces": CLEAN.replace("T-2,", "\N{NO-BREAK SPACE}T-2 , ").encode(),
    "cleared columns": CLEAN.replace("\n", ",,\n").encode(),
    "another column": "".join(f'"a\nb, c",{line}\n' for line in CLEAN.splitlines()).encode(),
    "joined files": (CLEAN + CLEAN).encode(),
}

#: Rows that follow good ones, and a part of the cause that the uploader must see.
BAD_ROWS = {
    "scientific notation": (b"5.01235E+12,Tray\n", "5.01235E+12"),
    "scientific notation with a comma": (b'"5,01235E+12",Tray\n', "5,01235E+12"),
    "scientific notation without decimals": (b"5E+12,Tray\n", "5E+12"),
    "open quote": (b'T-3,"Cup\nT-4,Jug\n', "quote"),
    "open quote before a quoted cell": (b'T-3,"Cup\nT-4,"Jug, tall"\n', "quote"),
    "open quote before inches": (b'T-3,"Cup\nT-4,Tray 14"\n', "quote"),
    "open quote with a comma": (b'T-3,"Cup, red\n\nT-4,Tray 14"\n', "quote"),
    "open quote in the first column": (b'"T-3,Cup\n14",Tray\n', "quote"),
    "unquoted comma": (b"T-3,Cup, red\n", "columns"),
    "missing cell": (b"Total\n", "columns"),
    "no sku": (b",Cup\n", "short SKU"),
    "no name": (b"T-3,\n", "and a name"),
    "long sku": (b"9" * 101 + b",Cup\n", "short SKU"),
    "two names": (b"T-1,Cup\n", "another name"),
    "two encodings": ("T-3,Café\n".encode("cp1252"), "UTF-8"),
    "null character": (b"T-3,C\0up\n", "UTF-8"),
}
BAD_BEGINNINGS = {
    "empty": b"",
    "title": b"Teaware,\nsku,name\nT-1,Pot\n",
    "no header": b"T-1,Pot\n",
    "two columns of names": b"sku,name,name\nT-1,Pot,Kanne\n",
    "workbook": b"PK\x03\x04\x14\x00\x81\xff\n\x00",
}
