"""An app with many models that refer to the user. Django migrates it before Sekali's apps."""
