"""An operator's requests for targets: rotate, hold, release, adopt, deliver, roll back, retire."""
