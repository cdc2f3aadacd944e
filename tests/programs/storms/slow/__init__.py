"""The slow events of a machine's life, one at a time, under the real application.

`machine` and `site` set the stage. `plan` selects from `events`, and `judge` has the invariants. `status` reads what an
operator would, and `remedies` does what that text asks for.
"""
