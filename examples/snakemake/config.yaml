max_error_rate: 0.01
min_length: 60
