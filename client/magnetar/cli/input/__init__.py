"""Turns the input of `produce`, as saved by a program, a spreadsheet or a person, into messages.

`compression.py` decompresses the input, `encoding.py` converts it to UTF-8, `table.py` finds the header of a CSV file,
`rows.py` splits it into rows, and `text_input.py` combines these steps. None of them does I/O: they take bytes as they
arrive and return messages. `source.py` reads CSV files twice, first for `doubts.py` and `numbers.py`.
"""
