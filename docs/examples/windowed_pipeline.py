"""Counts the views of each page per minute. Run it with `magnetar run windowed_pipeline.py`.

It reads rows such as {"page": "/shop", "visited_at": "2025-05-01T12:00:10Z"} from the topic `visits`, and publishes the
counts to the topic `views`.
"""

from magnetar.pipelines import Pipeline

pipeline = Pipeline("views")
pipeline.stream("visits", time="visited_at")
pipeline.sql("SELECT window_start, page, count(*) AS views FROM visits GROUP BY ALL", every="1 minute", to="views")
