"""Imports the same rows twice, as a program would after a crash. The broker stores each row once.

Output:
    [b'rent', b'food', b'books']
"""

from magnetar.client.sync import EARLIEST, LATEST, connect

ROWS = [b"rent", b"food", b"books"]

with connect() as client:
    for rows in (ROWS[:2], ROWS):  # The first run crashed after two rows.
        with client.producer("expenses", name="importer") as producer:
            producer.send_many(rows, sequence=0)

    with client.reader("expenses", start=EARLIEST, stop=LATEST) as reader:
        print([message.payload for message in reader])
