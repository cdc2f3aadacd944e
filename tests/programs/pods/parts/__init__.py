"""The untidy parts of generated pods, by area. Each part also says what its container must observe."""
