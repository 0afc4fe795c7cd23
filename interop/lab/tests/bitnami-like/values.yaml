# Whether there is a root password. The test creates the user, which Bitnami's start-up script would do.
auth: true
# Whether the pods have the preStop hook of chart versions below 11.
preStop: false
