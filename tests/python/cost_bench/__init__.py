"""`make measure WHAT=costs`: counts the work per operation, which repeats far better than time does."""
